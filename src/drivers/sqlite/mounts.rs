//! Refuses a place in which the file cannot keep its messages.

use std::path::Path;

use super::LOG;
use super::errors::{Failure, Outcome};
use super::options::Options;
use crate::error::Escaped;

/// The file systems that several machines can mount. Those do not share the index of the log, so they overwrite each
/// other's commits: <https://www.sqlite.org/wal.html>.
const NETWORK_FILE_SYSTEMS: [&str; 7] = ["ceph", "cifs", "fuse.gcsfuse", "fuse.sshfs", "nfs", "nfs4", "smb3"];

#[derive(Debug, PartialEq)]
enum Mount {
    Local,
    Network,
    /// The folder of a virtual machine's host. Sandboxes also present their private disks in this way.
    Host,
    /// The file is mounted without its folder, so the log is somewhere else.
    SingleFile,
}

/// Checks the place of a file that is about to be opened for writing. The file need not exist.
pub(super) fn check_mount(Options { path, is_single_host, .. }: &Options) -> Outcome<()> {
    // Only Linux has this list.
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let in_real_folder = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    let real = path.canonicalize().ok().or_else(in_real_folder);
    match find_mount(&mounts, real.as_ref().unwrap_or(path)) {
        Mount::SingleFile => return Err(Failure::MountedAlone),
        Mount::Network if !is_single_host => return Err(Failure::OnNetwork),
        Mount::Host if !is_single_host => tracing::warn!(
            target: LOG, file = %Escaped(path.display()),
            "the database file is in a folder that may be shared with the host, and can be corrupted if both \
             sides open it; move it to a local disk, or add `single_host=true` to the URL"
        ),
        _ => {}
    }
    Ok(())
}

fn find_mount(mounts: &str, path: &Path) -> Mount {
    let mounts = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        Some((fields.next()?.replace("\\040", " "), fields.next()?))
    });
    match mounts.filter(|(place, _)| path.starts_with(place)).max_by_key(|(place, _)| place.len()) {
        Some((place, _)) if path == Path::new(&place) => Mount::SingleFile,
        Some((_, kind)) if NETWORK_FILE_SYSTEMS.contains(&kind) => Mount::Network,
        Some((_, "9p")) => Mount::Host,
        _ => Mount::Local,
    }
}

#[test]
fn the_innermost_mount_of_a_file_decides() {
    let mounts = "/dev/vda / ext4 rw 0 0\nnas:/a /mnt/my\\040data nfs4 rw 0 0\n/dev/vdb /app/queue.db ext4 rw 0 0\n\
                  C: /mnt/c 9p rw 0 0";
    for (path, mount) in [
        ("/mnt/my data/queue.db", Mount::Network),
        ("/app/queue.db", Mount::SingleFile),
        ("/mnt/c/queue.db", Mount::Host),
        ("/mnt/my database.db", Mount::Local),
    ] {
        assert_eq!(find_mount(mounts, path.as_ref()), mount, "{path}");
    }
}
