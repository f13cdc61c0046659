//! Opens an AMQP 1.0 connection with one session, and exchanges its frames. The `queue` methods only buffer a frame until
//! the next flush.
//!
//! A *link* carries messages in one direction, and its *handle* is its number in the session. `attach` opens one, `detach`
//! closes it, a `transfer` carries a part of a message, and a `flow` grants credit for messages or a window for transfers.

use std::future::poll_fn;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use fe2o3_amqp::Connection as Amqp;
use fe2o3_amqp::connection::OpenError;
use fe2o3_amqp::frames::amqp::{Frame, FrameBody};
use fe2o3_amqp::sasl_profile::SaslProfile;
use fe2o3_amqp::transport::Transport;
use fe2o3_amqp::transport::protocol_header::ProtocolHeaderCodec;
use fe2o3_amqp::types::definitions::{Handle, ReceiverSettleMode, Role, SenderSettleMode};
use fe2o3_amqp::types::messaging::{Source, Target};
use fe2o3_amqp::types::performatives::{Attach, Begin, Close, Detach, Flow, Open, Transfer};
use fe2o3_amqp::types::primitives::{Symbol, Value};
use fe2o3_amqp::types::states::ConnectionState;
use futures::{SinkExt, StreamExt};
use tokio_util::codec::{FramedRead, FramedWrite};

use super::errors::{ended, explain, lost, not_opened};
use super::options::{HEARTBEAT, Options};
use crate::error::{Error, ErrorKind, Result};
use crate::network::socket::Socket;

/// The first release that delays single messages.
const FIRST_RELEASE: (u32, u32) = (4, 3);

/// Small enough for a frame to arrive between two heartbeats over a slow network. The broker has the same limit.
const MAX_FRAME_SIZE: u32 = 128 * 1_024;

/// The number of transfers that the broker may send before the next flow frame.
const WINDOW: u32 = 1_000_000;

/// The bytes of a transfer frame that are reserved for its fields.
const TRANSFER_OVERHEAD: usize = 64;

/// The address of this end of each link. The management node accepts no other for its responses.
pub(super) const REPLY_TO: &str = "$me";

/// A connection with one session. Dropping it closes the connection.
///
/// Replaces the links of `fe2o3-amqp`. They fail at a message that crosses a lower credit, and do not report the messages
/// that the broker takes back. They also cannot share a name, as the two links to the management node must.
pub(super) struct Session {
    transport: Box<Transport<Socket, Frame>>,
    next_incoming_id: u32,
    next_outgoing_id: u32,
    /// The number of the first transfer frame that the broker does not accept yet.
    outgoing_end: u32,
    /// True while the broker announces a window of 0, which is how it signals a memory or disk alarm. At any other time,
    /// it opens its window again before that is used up.
    is_blocked: bool,
    frame_size: usize,
    /// The longest time that the owner may let pass without sending a frame.
    pub(super) heartbeat: Duration,
}

impl Drop for Session {
    fn drop(&mut self) {
        // Without this frame, the broker only logs a warning. So a full or broken socket does not matter.
        if self.queue(FrameBody::Close(Close { error: None })).is_ok() {
            let _ = self.poll_flush(&mut Context::from_waker(Waker::noop()));
        }
    }
}

impl Session {
    pub(super) async fn open(socket: Socket, login: SaslProfile, options: &Options) -> Result<Self> {
        let (reader, writer) = tokio::io::split(socket);
        let codec = ProtocolHeaderCodec::new;
        let negotiated = async {
            let (writer, reader) = (FramedWrite::new(writer, codec()), FramedRead::new(reader, codec()));
            let mut transport = Transport::negotiate_sasl_header(writer, reader).await?;
            let client = &mut Amqp::builder().container_id("windlass");
            client.negotiate_sasl(&mut transport, login).await?;
            let (writer, reader) = transport.into_framed_codec();
            let (writer, reader) = (writer.map_encoder(|_| codec()), reader.map_decoder(|_| codec()));
            let state = &mut ConnectionState::Start;
            Ok::<_, OpenError>(
                Transport::negotiate_amqp_header(writer, reader, state, Some(options.heartbeat * 2)).await?,
            )
        };
        let mut session = Self {
            transport: Box::new(negotiated.await.map_err(not_opened)?),
            next_incoming_id: 0,
            next_outgoing_id: 0,
            outgoing_end: 0,
            is_blocked: false,
            frame_size: MAX_FRAME_SIZE as usize,
            heartbeat: HEARTBEAT,
        };
        // One round trip serves both.
        session.queue_open(options)?;
        session.queue_begin()?;
        session.read_open(options).await?;
        session.read_begin().await?;
        Ok(session)
    }

    fn queue_open(&mut self, options: &Options) -> Result<()> {
        let name = (Symbol::from("connection_name"), Value::from(options.name.as_str()));
        let open = Open {
            container_id: options.name.clone(),
            hostname: Some(format!("vhost:{}", options.virtual_host)),
            max_frame_size: MAX_FRAME_SIZE.into(),
            channel_max: 0.into(),
            idle_time_out: Some(options.heartbeat.as_millis() as u32),
            outgoing_locales: None,
            incoming_locales: None,
            offered_capabilities: None,
            desired_capabilities: None,
            properties: Some([name].into_iter().collect()),
        };
        self.transport
            .set_decoder_max_frame_size(self.frame_size)
            .set_encoder_max_frame_size(self.frame_size);
        self.queue(FrameBody::Open(open))
    }

    async fn read_open(&mut self, options: &Options) -> Result<()> {
        // The broker hangs up without a reason if it refuses the virtual host, or is at a connection limit.
        let Ok(FrameBody::Open(open)) = self.next().await else {
            let name = options.virtual_host.escape_debug();
            let text = format!(
                "the broker refused virtual host `{name}`; check that it exists, that the user has access to \
                 it, and that no connection limit has been reached"
            );
            return Err(Error::new(ErrorKind::NotFound, "connect").with_message(text));
        };
        // The protocol allows no limit below 512 bytes.
        self.frame_size = open.max_frame_size.0.clamp(512, MAX_FRAME_SIZE) as usize;
        let wanted = [options.heartbeat, Duration::from_millis(open.idle_time_out.unwrap_or(0).into())];
        self.heartbeat = wanted.into_iter().filter(|time| !time.is_zero()).fold(HEARTBEAT, Duration::min);
        match open.properties.as_ref().and_then(|all| all.get(&Symbol::from("version"))) {
            Some(Value::String(version)) => check_release(version),
            _ => Ok(()),
        }
    }

    fn queue_begin(&mut self) -> Result<()> {
        let begin = Begin {
            remote_channel: None,
            next_outgoing_id: 0,
            incoming_window: WINDOW,
            outgoing_window: WINDOW,
            // `link.rs`, `management.rs` and `request.rs` use the handles 0 to 4.
            handle_max: Handle(4),
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        };
        self.queue(FrameBody::Begin(begin))
    }

    async fn read_begin(&mut self) -> Result<()> {
        match self.next().await? {
            FrameBody::Begin(begin) => {
                self.next_incoming_id = begin.next_outgoing_id;
                self.set_window(0, begin.incoming_window);
                Ok(())
            }
            _ => Err(Error::new(ErrorKind::Disconnected, "connect")),
        }
    }

    /// Opens a link, and returns the reply of the broker.
    pub(super) async fn attach(&mut self, link: Attach) -> Result<Attach> {
        let (name, role) = (link.name.clone(), link.role.clone());
        // A broker that refuses the link leaves out its own end. Then it sends the reason.
        let accepts = |reply: &Attach| match role {
            Role::Sender => reply.target.is_some(),
            Role::Receiver => reply.source.is_some(),
        };
        self.queue(FrameBody::Attach(link))?;
        loop {
            match self.next().await? {
                FrameBody::Attach(reply) if reply.name == name && accepts(&reply) => return Ok(reply),
                FrameBody::Detach(detach) => return Err(ended(detach.error.as_ref())),
                _ => {}
            }
        }
    }

    /// Closes a link, and waits until the broker has processed all earlier frames.
    pub(super) async fn detach(&mut self, handle: u32) -> Result<()> {
        self.queue(FrameBody::Detach(Detach { handle: Handle(handle), closed: true, error: None }))?;
        loop {
            if let FrameBody::Detach(detach) = self.next().await? {
                return detach.error.map_or(Ok(()), |reason| Err(ended(Some(&reason))));
            }
        }
    }

    fn set_window(&mut self, start: u32, size: u32) {
        (self.outgoing_end, self.is_blocked) = (start.wrapping_add(size), size == 0);
    }

    /// Returns true if the broker is short of memory or disk space.
    pub(super) fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Returns false if the broker is behind, or short of memory or disk space.
    pub(super) fn accepts_transfers(&self) -> bool {
        self.outgoing_end.wrapping_sub(self.next_outgoing_id).cast_signed() > 0
    }

    /// Queues the next frame of a message, and removes its bytes from `rest`.
    pub(super) fn queue_transfer(
        &mut self,
        handle: u32,
        delivery: u32,
        settled: bool,
        rest: &mut Bytes,
    ) -> Result<()> {
        let payload = rest.split_to(rest.len().min(self.frame_size - TRANSFER_OVERHEAD));
        let performative = Transfer {
            handle: Handle(handle),
            delivery_id: Some(delivery),
            delivery_tag: Some(delivery.to_be_bytes().to_vec().into()),
            message_format: Some(0),
            settled: Some(settled),
            more: !rest.is_empty(),
            rcv_settle_mode: None,
            state: None,
            resume: false,
            aborted: false,
            batchable: false,
        };
        self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
        self.queue(FrameBody::Transfer { performative, payload })
    }

    /// Lets the broker send `credit` more messages after the first `delivery_count`. With `echo`, it replies.
    pub(super) fn queue_flow(
        &mut self,
        handle: u32,
        delivery_count: u32,
        credit: u32,
        echo: bool,
    ) -> Result<()> {
        self.queue(FrameBody::Flow(Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: WINDOW,
            next_outgoing_id: self.next_outgoing_id,
            outgoing_window: WINDOW,
            handle: Some(Handle(handle)),
            delivery_count: Some(delivery_count),
            link_credit: Some(credit),
            available: None,
            drain: false,
            echo,
            properties: None,
        }))
    }

    /// Adds a frame to those that the next flush sends.
    pub(super) fn queue(&mut self, frame: FrameBody) -> Result<()> {
        self.transport.start_send_unpin(Frame::new(0_u16, frame)).map_err(lost)
    }

    pub(super) fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        self.transport.poll_flush_unpin(context).map_err(lost)
    }

    /// Returns the next frame, or the error with which the broker ends the session.
    pub(super) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<FrameBody>> {
        let frame = ready!(self.transport.poll_next_unpin(context));
        let frame = frame.ok_or_else(|| lost("the broker closed the socket"))?.map_err(lost)?.body;
        match &frame {
            FrameBody::Close(close) => return Poll::Ready(Err(lost(explain(close.error.as_ref())))),
            FrameBody::End(end) => return Poll::Ready(Err(ended(end.error.as_ref()))),
            FrameBody::Transfer { .. } => self.next_incoming_id = self.next_incoming_id.wrapping_add(1),
            FrameBody::Flow(flow) => {
                self.set_window(flow.next_incoming_id.unwrap_or(0), flow.incoming_window);
            }
            _ => {}
        }
        Poll::Ready(Ok(frame))
    }

    /// Sends the queued frames, and returns the next one that arrives.
    pub(super) async fn next(&mut self) -> Result<FrameBody> {
        poll_fn(|context| self.poll_flush(context)).await?;
        poll_fn(|context| self.poll_next(context)).await
    }
}

/// Describes a link to an address. Without one, each message names its own.
pub(super) fn sending(handle: u32, address: Option<String>) -> Attach {
    link(handle, Role::Sender, REPLY_TO.into(), Target { address, ..Target::default() })
}

/// Describes a link from an address.
pub(super) fn receiving(handle: u32, address: String) -> Attach {
    link(handle, Role::Receiver, address.into(), REPLY_TO.into())
}

fn link(handle: u32, role: Role, source: Source, target: Target) -> Attach {
    Attach {
        name: "windlass".to_owned(),
        handle: Handle(handle),
        role,
        snd_settle_mode: SenderSettleMode::Unsettled,
        rcv_settle_mode: ReceiverSettleMode::First,
        source: Some(Box::new(source)),
        target: Some(Box::new(target.into())),
        unsettled: None,
        incomplete_unsettled: false,
        initial_delivery_count: Some(0),
        max_message_size: None,
        offered_capabilities: None,
        desired_capabilities: None,
        properties: None,
    }
}

/// Returns an error if the broker is too old.
fn check_release(version: &str) -> Result<()> {
    let mut numbers = version.split('.').map_while(|number| number.parse().ok());
    if (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= FIRST_RELEASE {
        return Ok(());
    }
    let text = format!(
        "RabbitMQ {version} cannot delay individual messages; upgrade to 4.3 or later, or use `amqp://` with \
         the `rabbitmq` feature"
    );
    Err(Error::new(ErrorKind::Unsupported, "connect").with_message(text))
}

#[test]
fn old_releases_are_refused_with_the_fix() {
    assert!(["4.3.0", "4.10.1-rc.1", "5.0"].into_iter().all(|version| check_release(version).is_ok()));
    for version in ["3.13.7", "4.0.5", "4.2"] {
        let error = check_release(version).unwrap_err();
        assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("`amqp://`"), "{error}");
    }
}
