//! Tests disks that temporarily reject writes. File systems handle this in different ways, and later reads
//! may return data that isn't on the disk.
//!
//! `ci/lost-writes` runs this test. Each disk is a file in a small `tmpfs`. At first the `tmpfs` is too small
//! for the file system's writes, and later it is enlarged.

use std::env;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use disruptor_journal::{Error, Journal, Options, Reader, SyncPolicy, tools};
use testkit::write_file;

const MIB: u64 = 1 << 20;

/// The size of the largest segments, more than a test writes.
const SEGMENT: u64 = 16 * MIB;

/// The number of events to write, of which about half fit on the disk.
const EVENTS: i64 = 220;

const POLICIES: [SyncPolicy; 3] =
    [SyncPolicy::Batch, SyncPolicy::Interval(Duration::from_millis(20)), SyncPolicy::None];

/// File systems: a name, the command that makes one, and its mount options.
const KINDS: [(&str, &str, &str); 4] = [
    ("ext4", "mkfs.ext4 -q -b 4096 -J size=4 -E lazy_itable_init=0,lazy_journal_init=0,nodiscard", "rw"),
    ("xfs", "mkfs.xfs -q -K", "rw"),
    ("btrfs", "mkfs.btrfs -q -K -m single", "rw"),
    // Direct I/O can't read compressed files.
    ("compressed btrfs", "mkfs.btrfs -q -K -m single", "compress-force=zstd"),
];

/// The environment variable that passes the journal's directory and the index of the policy to the child
/// process.
const CHILD: &str = "LOST_WRITES_CHILD";

/// Who opens the journal first after the failure.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Opener {
    Reader,
    SameProcess,
    AnotherProcess,
}

/// Returns an incompressible event of 64 KiB. The first event is larger, and fills a segment.
fn event(sequence: i64) -> Vec<u8> {
    if sequence == 0 {
        return vec![1; SEGMENT as usize - 5000];
    }
    let mut state = (sequence as u64 + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let words = std::iter::repeat_with(|| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    });
    words.take(8192).flatten().collect()
}

fn open(directory: &Path, sync: SyncPolicy) -> Result<Journal, Error> {
    Options::new().sync(sync).segment_size(SEGMENT).open(directory)
}

/// Returns the number of events that a reader finds, and checks their contents.
fn read(directory: &Path) -> Result<i64, Error> {
    let reader = Reader::open(directory)?;
    let mut replay = reader.replay(0).expect("from the start");
    while let Some(found) = replay.next_event().expect("whole") {
        assert!(found.bytes == event(found.sequence), "event {}", found.sequence);
    }
    Ok(reader.next_sequence())
}

/// Opens the journal to write, and appends ten events. Returns the number of events.
fn reopen_and_append(directory: &Path, sync: SyncPolicy) -> Result<i64, Error> {
    let mut journal = open(directory, sync)?;
    let next = journal.next_sequence();
    assert_eq!(journal.durable(), next);
    (next..next + 10).try_for_each(|sequence| journal.append(&event(sequence), true))?;
    journal.close()?;
    Ok(next + 10)
}

/// Writes until the disk rejects a write. Returns the number of events that were durable at that point.
fn write_until_refused(directory: &Path, sync: SyncPolicy) -> i64 {
    let mut journal = open(directory, sync).expect("opened");
    for sequence in journal.next_sequence()..journal.next_sequence() + EVENTS {
        if journal.append(&event(sequence), true).is_err() {
            break;
        }
        // Leaves time for syncs between the batches.
        std::thread::sleep(Duration::from_millis(1));
    }
    let durable = journal.durable();
    journal.close().expect_err("the disk has no room");
    durable
}

/// A mounted file system, which is unmounted when this is dropped.
struct Mounted(PathBuf);

impl Mounted {
    fn new(at: PathBuf, arguments: &[&str]) -> Self {
        fs::create_dir_all(&at).expect("a directory");
        run(Command::new("mount").args(arguments).arg(&at));
        Self(at)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // This must not panic during unwinding. Any remaining mounts disappear with the mount namespace of
        // `ci/lost-writes`.
        let _ = Command::new("umount").arg(&self.0).status();
    }
}

/// Runs a command and returns its output.
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// A disk in a file, with a file system on it.
struct Disk {
    /// The mount options of the file system.
    options: &'static str,
    /// This field must be dropped first, so that the file system is unmounted before the `tmpfs` that backs
    /// it.
    mounted: Option<Mounted>,
    below: Mounted,
}

impl Disk {
    fn new(scratch: &Path, make: &str, options: &'static str) -> Self {
        let below = Mounted::new(scratch.join("below"), &["-t", "tmpfs", "-o", "size=400m", "tmpfs"]);
        let image = below.0.join("disk");
        File::create(&image).and_then(|file| file.set_len(380 * MIB)).expect("made");
        let mut words = make.split(' ');
        run(Command::new(words.next().expect("a command")).args(words).arg(&image));
        let mut disk = Self { options, mounted: None, below };
        disk.restart(None);
        disk
    }

    fn directory(&self) -> PathBuf {
        self.below.0.join("mounted/day")
    }

    /// Remounts the file system, which drops its cached data.
    ///
    /// `most` is the maximum size of a disk write, in KiB. The loop driver doesn't report partial writes, so
    /// writes are limited to single pages while the disk is full.
    fn restart(&mut self, most: Option<&str>) {
        self.mounted = None;
        let image = self.below.0.join("disk");
        let device = run(Command::new("losetup").args(["--find", "--show"]).arg(image));
        if let Some(most) = most {
            let name = device.trim_start_matches("/dev/");
            write_file(format!("/sys/block/{name}/queue/max_sectors_kb"), most);
        }
        self.mounted = Some(Mounted::new(self.below.0.join("mounted"), &["-o", self.options, &device]));
        // The device can be detached once it is unmounted.
        run(Command::new("losetup").args(["--detach", &device]));
    }

    /// Limits the free space on the disk to `left` bytes. Zeroed blocks are turned into holes first, so
    /// overwriting them needs free space too.
    fn limit(&self, left: u64) {
        let image = self.below.0.join("disk");
        run(Command::new("fallocate").arg("--dig-holes").arg(&image));
        let used = fs::metadata(&image).expect("there").blocks() * 512;
        self.resize(used + left);
    }

    fn resize(&self, bytes: u64) {
        run(Command::new("mount").args(["-o", &format!("remount,size={bytes}")]).arg(&self.below.0));
    }
}

/// Makes a journal fail on a disk with only `left` free bytes, reopens the journal, and simulates a reboot.
/// Every event that was reported as durable must survive. Returns false if the journal couldn't be reopened
/// because the file system failed to write its own metadata.
fn check(
    (kind, make, options): (&str, &str, &'static str),
    sync: SyncPolicy,
    next: Opener,
    left: u64,
) -> bool {
    let what = format!("{kind}, {sync:?}, {next:?}");
    let scratch = tempfile::tempdir().expect("a directory");
    let mut disk = Disk::new(scratch.path(), make, options);
    let directory = disk.directory();
    let mut journal = open(&directory, sync).expect("opened");
    // The first event fills a whole segment, so the second event starts a new segment of the maximum size.
    // The write that fails later goes to this second segment.
    (0..2).for_each(|sequence| journal.append(&event(sequence), true).expect("there is room"));
    // Wait until the next segment has been preallocated. Once the disk is limited, there would be no space to
    // zero it.
    let begun = Instant::now();
    while tools::list(&directory, |_| {}).expect("whole").ahead == 0 {
        assert!(begun.elapsed() < Duration::from_secs(300), "hung: {what}: the next segment is not made");
        std::thread::sleep(Duration::from_millis(50));
    }
    journal.close().expect("closed");
    disk.mounted = None;
    disk.limit(left);
    disk.restart(Some("4"));

    let durable = if next == Opener::AnotherProcess {
        let policy = POLICIES.iter().position(|policy| *policy == sync).expect("one of them");
        let child = env::current_exe().expect("this test");
        let mut child = Command::new(child);
        child.args(["child", "--exact", "--ignored", "--nocapture", "--test-threads=1"]);
        let said = run(child.env(CHILD, format!("{policy}{}", directory.display())));
        let durable = said.lines().find_map(|line| line.split("durable ").nth(1)).expect("it says so");
        durable.parse().expect("a number")
    } else {
        write_until_refused(&directory, sync)
    };
    disk.resize(400 * MIB);

    let after = if next == Opener::Reader { read(&directory) } else { reopen_and_append(&directory, sync) };
    disk.restart(None);
    let found = read(&directory).expect("whole");
    let is_opened = after.is_ok();
    match after {
        Ok(after) => {
            println!("{what}: {durable} durable before, {after} after, {found} on the disk");
            // A reader may have reported fewer events than the disk has, because it leaves out events that it
            // can't prove to be on the disk.
            assert!(after >= durable && (found == after || next == Opener::Reader && found > after));
        }
        Err(Error::Io { source, .. }) => {
            println!(
                "{what}: the file system has given up ({source}); {durable} durable, {found} on the disk"
            );
            assert!(found >= durable);
        }
        Err(error) => panic!("{what}: {error}"),
    }
    is_opened
}

#[test]
#[ignore = "makes disks and file systems, as root: run `ci/lost-writes`"]
fn events_that_a_disk_refused_never_count_as_durable() {
    for (number, kind) in KINDS.into_iter().enumerate() {
        for (other, sync) in POLICIES.into_iter().enumerate() {
            for next in [Opener::Reader, [Opener::SameProcess, Opener::AnotherProcess][(number + other) % 2]]
            {
                // The amount of free space decides which writes fail: the journal's, or the file system's
                // internal writes.
                let is_opened = (0..8).any(|more| check(kind, sync, next, 8 * MIB + more * (20 << 10)));
                if !is_opened && (kind.0, sync, next) == ("ext4", SyncPolicy::None, Opener::Reader) {
                    // Linux 7.3 refuses to read data that it failed to write. `check` has read the journal
                    // after a remount.
                    println!("ext4 without syncs was read only after a new mount");
                    continue;
                }
                assert!(is_opened, "{}, {sync:?}, {next:?}: the file system has always given up", kind.0);
            }
        }
    }
}

/// The child process, which runs a writer until it fails.
#[test]
#[ignore = "started by the other test"]
fn child() {
    let Ok(told) = env::var(CHILD) else { return };
    let (policy, directory) = told.split_at(1);
    let sync = POLICIES[policy.parse::<usize>().expect("a number")];
    println!("durable {}", write_until_refused(Path::new(directory), sync));
}
