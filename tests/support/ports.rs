//! Free ports for a server.

use std::hash::{BuildHasher, RandomState};
use std::net::{Ipv4Addr, TcpListener};

/// Below the ephemeral ports, so that no outgoing connection takes one while a server is down. That also holds for the
/// cluster bus of Redis 6, which is 10,000 ports higher.
const FIRST: u16 = 12_000;
const LAST: u16 = 22_000;
const BLOCK: u16 = 6;

/// A block of ports on the loopback interface.
///
/// The test process keeps the first one bound, so no other process takes the block. It is free again when this process
/// ends.
#[derive(Debug)]
pub struct Ports {
    /// `None` if another process has reserved the block.
    _claim: Option<TcpListener>,
    pub plain: u16,
    pub tls: u16,
    pub management: u16,
    pub management_tls: u16,
    pub distribution: u16,
}

impl Ports {
    /// Reserves a block in which all ports are free.
    pub fn claim() -> Result<Self, String> {
        let blocks = (LAST - FIRST) / BLOCK;
        let start = RandomState::new().hash_one(std::process::id()) % u64::from(blocks);
        let start = u16::try_from(start).expect("less than the count of blocks");
        (0..blocks)
            .map(|step| FIRST + (start + step) % blocks * BLOCK)
            .find_map(Self::claim_block)
            .ok_or_else(|| format!("no {BLOCK} free ports in a row from {FIRST} to {LAST}"))
    }

    fn claim_block(first: u16) -> Option<Self> {
        let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok();
        let claim = bind(first)?;
        for port in first + 1..first + BLOCK {
            bind(port)?;
        }
        Some(Self { _claim: Some(claim), ..Self::of_server(first + 1) })
    }

    /// Returns the block of the server on the port `plain`, without reserving it.
    pub fn of_server(plain: u16) -> Self {
        Self {
            _claim: None,
            plain,
            tls: plain + 1,
            management: plain + 2,
            management_tls: plain + 3,
            distribution: plain + 4,
        }
    }
}
