//! The processes of a server.

use std::fs;
use std::process::Command;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process {
    group: u32,
}

impl Process {
    /// Returns `None` if the process has ended. It has not while one of its threads runs, because its ports are still
    /// open.
    pub fn alive(pid: u32) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // The name is in parentheses, and can contain any character.
        let (_, rest) = stat.rsplit_once(") ")?;
        let mut fields = rest.split(' ');
        let state = fields.next()?.chars().next()?;
        let group = fields.nth(1)?.parse().ok()?;
        let threads = || fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
        (!matches!(state, 'Z' | 'X') || threads() > 1).then_some(Self { group })
    }
}

/// Returns the running processes of a process group.
pub fn processes_of_group(group: u32) -> Vec<Process> {
    let entries = fs::read_dir("/proc").expect("/proc can be read");
    let processes =
        entries.filter_map(|entry| Process::alive(entry.ok()?.file_name().to_str()?.parse().ok()?));
    processes.filter(|process| process.group == group).collect()
}

/// Returns true if SIGSTOP has reached all threads of a process.
pub fn is_frozen(pid: u32) -> bool {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).expect("the process exists").flatten();
    threads
        .all(|thread| fs::read_to_string(thread.path().join("stat")).is_ok_and(|stat| stat.contains(") T ")))
}

pub fn terminate(pid: u32) {
    signal(pid, "TERM");
}

/// Sends a signal, such as `STOP`. The shell does that, because a minimal system has no program `kill`.
pub fn signal(pid: u32, name: &str) {
    let status = Command::new("sh").args(["-c", &format!("kill -{name} {pid}")]).status();
    assert!(status.expect("sh can be started").success(), "process {pid} has ended before");
}
