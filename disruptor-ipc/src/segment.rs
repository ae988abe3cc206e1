//! A ring's file as opened by this process, with the seats (producer and stages) that this process holds.

mod seats;

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::ptr;
use std::sync::atomic::{AtomicPtr, AtomicU64, Ordering, fence};
use std::sync::{Arc, Mutex, Once, PoisonError};
use std::time::{Duration, Instant};

use disruptor_runtime::BoxError;
use disruptor_runtime::processes::{self, FailureText, News};
use memmap2::{MmapOptions, MmapRaw};

use self::seats::Before;
pub(crate) use self::seats::is_stopped;
use crate::declaration::{difference, stages};
use crate::error::{Died, Error};
use crate::front::{CLOSING, Front, HALTED, Kind, PAGE, Parts, SeatState};
use crate::locks::{self, FAILURE, MEMBERS, NAME};
use crate::options::Options;
use crate::point;

/// The prefix of a ring's file name. The ring's name follows it.
pub(crate) const PREFIX: &str = "disruptor.";
/// The prefix of a tap's file name.
pub(crate) const TAP_PREFIX: &str = "disruptor-tap.";
/// The producer's seat.
pub(crate) const PRODUCER: usize = 0;
/// How often a process polls for a ring that doesn't exist yet, or isn't free yet.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long to wait for another process that is about to release a seat or leave the ring.
pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// A ring's file.
pub(crate) struct Segment {
    pub(crate) name: String,
    path: PathBuf,
    /// The locks on this file show which parts of the ring this process owns.
    file: File,
    /// The process that has opened the file. A forked child shares its locks, and must not release them.
    opener: u32,
    pub(crate) front: Arc<Front>,
    /// True if this process created the file.
    pub(crate) is_new: bool,
    /// The seats that this process holds. Until the process has started, this also stores each seat's
    /// previous contents.
    mine: Mutex<BTreeMap<usize, Option<Before>>>,
    /// The address of the pipeline's memory while it is mapped.
    memory: AtomicPtr<u8>,
    /// Held by the thread that links or unlinks the file, or records a failure.
    turn: Mutex<()>,
    removal: Once,
    id: u128,
}

/// Returns the file of the ring or tap with this name.
fn path(folder: &Path, name: &str, kind: Kind) -> Result<PathBuf, Error> {
    let is_fine = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    if name.is_empty() || name.len() > 200 || !name.chars().all(is_fine) {
        return Err(Error::Name { name: name.to_owned() });
    }
    let prefix = if kind == Kind::Ring { PREFIX } else { TAP_PREFIX };
    Ok(folder.join(format!("{prefix}{name}")))
}

/// Returns the names of all files in a directory that begin with the prefix, sorted and without the prefix.
pub(crate) fn names(folder: &Path, prefix: &str) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder)? {
        names.extend(
            entry?.file_name().to_str().and_then(|name| name.strip_prefix(prefix)).map(str::to_owned),
        );
    }
    names.sort_unstable();
    Ok(names)
}

impl Segment {
    /// Creates a ring without a file name, so that other processes can't open it before it is complete.
    pub(crate) fn create(options: &Options, parts: &Parts<'_>) -> Result<Self, Error> {
        let path = path(&options.folder, &options.name, parts.kind)?;
        let file = (File::options().read(true).write(true).mode(0o600))
            .custom_flags(libc::O_TMPFILE)
            .open(&options.folder)
            .map_err(|source| system(&options.name, "create its file", source))?;
        let permit = |source| system(&options.name, "set the group and mode of its file", source);
        if options.mode & !0o777 != 0 || options.mode & 0o600 != 0o600 {
            let text = format!("{:#o} doesn't let the owner read and write: use 0o660", options.mode);
            return Err(permit(io::Error::new(io::ErrorKind::InvalidInput, text)));
        }
        fchown(&file, None, options.group).map_err(permit)?;
        file.set_permissions(fs::Permissions::from_mode(options.mode)).map_err(permit)?;
        let front = Front::create(&file, parts)
            .map_err(|source| system(&options.name, "allocate memory for it", source))?;
        let this = Self::new(options.name.clone(), path, file, front, true);
        this.join()?;
        point("ring.allocated");
        Ok(this)
    }

    /// Opens the ring with this name, if there is one.
    pub(crate) fn open(folder: &Path, name: &str, kind: Kind) -> Result<Option<Self>, Error> {
        let path = path(folder, name, kind)?;
        loop {
            let file = match File::options().read(true).write(true).custom_flags(libc::O_NOFOLLOW).open(&path)
            {
                Ok(file) => file,
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                Err(_) if path.is_symlink() => {
                    return Err(Error::NotARing { file: path, reason: "it is a link" });
                }
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    let hint =
                        "run as its user, or create it with `Options::group` and `Options::mode(0o660)`";
                    let source = io::Error::new(error.kind(), format!("{error}; {hint}"));
                    return Err(system(name, "open its file", source));
                }
                Err(source) => return Err(system(name, "open its file", source)),
            };
            let front = Front::open(&file, kind).map_err(|source| system(name, "map its file", source))?;
            let front = front.map_err(|reason| Error::NotARing { file: path.clone(), reason })?;
            let this = Self::new(name.to_owned(), path.clone(), file, front, false);
            this.join()?;
            // Check that the name still refers to this file. Another process may have replaced the ring
            // between our `open` and `join`.
            if this.has_name() {
                return Ok(Some(this));
            }
        }
    }

    /// Like `open`, but for a process that uses the events. Rejects a file that is owned by an untrusted
    /// user. Any user can create a file in `/dev/shm`, and write access to a ring gives control over the
    /// processes that use it.
    pub(crate) fn open_to_use(options: &Options, kind: Kind) -> Result<Option<Self>, Error> {
        let Some(this) = Self::open(&options.folder, &options.name, kind)? else { return Ok(None) };
        let user =
            this.file.metadata().map_err(|source| this.refused("read its file's metadata", source))?.uid();
        // SAFETY: the call has no preconditions, and only returns a number.
        let is_trusted = [0, unsafe { libc::geteuid() }].contains(&user) || options.users.contains(&user);
        if is_trusted { Ok(Some(this)) } else { Err(Error::OtherUser { file: this.path.clone(), user }) }
    }

    fn new(name: String, path: PathBuf, file: File, front: Front, is_new: bool) -> Self {
        let (mine, memory) = (Mutex::default(), AtomicPtr::default());
        // Combine the inode number and the nonce, because neither is unique alone: inode numbers repeat after
        // a reboot, and rings from older builds have no nonce.
        let id =
            u128::from(file.metadata().map_or(0, |file| file.ino())) << 32 | u128::from(front.header().nonce);
        let (turn, removal) = (Mutex::default(), Once::new());
        let opener = std::process::id();
        Self { name, path, file, opener, front: Arc::new(front), is_new, mine, memory, turn, removal, id }
    }

    /// Registers this process as a user of the ring. If called after [`is_alone`](Self::is_alone), this
    /// allows other processes to join again.
    pub(crate) fn join(&self) -> Result<(), Error> {
        let joined = locks::share(&self.file, MEMBERS).map_err(|source| self.refused("lock it", source))?;
        // The shared lock fails only while another process holds the exclusive lock, which it takes to
        // replace the ring or change its settings.
        if joined { Ok(()) } else { Err(Error::Ended { ring: self.name.clone() }) }
    }

    pub(crate) fn refused(&self, action: &'static str, source: io::Error) -> Error {
        system(&self.name, action, source)
    }

    /// True if the ring's name refers to this file.
    pub(crate) fn has_name(&self) -> bool {
        let same =
            |one: fs::Metadata, other: fs::Metadata| (one.dev(), one.ino()) == (other.dev(), other.ino());
        self.file.metadata().is_ok_and(|file| fs::metadata(&self.path).is_ok_and(|named| same(file, named)))
    }

    /// Warns once if the pipeline is waiting for a process that can't attach because the ring's file was
    /// removed. The pipeline must be using the segment.
    pub(crate) fn report_removal(&self) {
        // Check the name first. The last stage ends before it removes the file, so the opposite order could
        // mistake a normal end for a removal.
        if !self.has_name() && self.running().next().is_some() {
            // Print a warning, because this process may never call a function that could return the error.
            self.removal.call_once(|| {
                let _ = writeln!(io::stderr(), "{}", Error::Removed { ring: self.name.clone() });
            });
        }
    }

    /// Links the new ring under its name, replacing `old`. The name must still refer to `old`.
    pub(crate) fn link(&self, old: Option<&Self>) -> Result<(), Error> {
        if let Some(old) = old {
            old.unlink();
        }
        let target = std::ffi::CString::new(self.path.as_os_str().as_bytes()).unwrap_or_default();
        let file = format!("/proc/self/fd/{}\0", self.file.as_raw_fd());
        let (here, follow) = (libc::AT_FDCWD, libc::AT_SYMLINK_FOLLOW);
        // SAFETY: both are NUL-terminated strings.
        let linked = unsafe { libc::linkat(here, file.as_ptr().cast(), here, target.as_ptr(), follow) };
        if linked == 0 {
            point("ring.named");
            return Ok(());
        }
        let error = io::Error::last_os_error();
        if error.kind() == io::ErrorKind::AlreadyExists
            && let Some(other) =
                Self::open(self.path.parent().unwrap_or(Path::new("/")), &self.name, self.front.kind())?
        {
            return Err(Error::Owned { ring: self.name.clone(), owner: other.owner(PRODUCER) });
        }
        Err(self.refused("link its file", error))
    }

    /// Unlinks the ring's name, if it still refers to this file. Processes that already use the ring keep
    /// access to it.
    pub(crate) fn unlink(&self) {
        // The lock keeps other processes from changing the name between the two steps. If the lock can't be
        // taken, the name isn't unlinked, and the next `create` retries.
        self.exclusively(NAME, || {
            if self.has_name() {
                // It doesn't matter if the file is already gone.
                let _ = fs::remove_file(&self.path);
                point("ring.unnamed");
            }
        });
    }

    /// Calls `work` while holding the lock on this byte, which excludes all other threads and processes.
    /// Returns `None` if another process doesn't release the lock, for example because that process is
    /// stopped.
    fn exclusively<T>(&self, byte: usize, work: impl FnOnce() -> T) -> Option<T> {
        // File locks don't exclude threads of the same process, so take a mutex too.
        let _turn = self.turn.lock().unwrap_or_else(PoisonError::into_inner);
        let begun = Instant::now();
        while !locks::lock(&self.file, byte).unwrap_or(false) {
            if begun.elapsed() > HANDOVER_TIMEOUT {
                return None;
            }
            std::thread::sleep(Duration::from_micros(50));
        }
        let done = work();
        locks::release(&self.file, byte);
        Some(done)
    }

    /// Records a failure, unless one is already recorded, and notifies the other processes. `died` is the id
    /// of the process that died, or 0 if none died.
    fn fail(&self, failure: &FailureText, died: u32) {
        // SAFETY: every caller holds this lock.
        if self.exclusively(FAILURE, || unsafe { self.front.fail(failure, died) }) == Some(true) {
            point("failure.written");
            self.front.header().news.raise();
        }
    }

    /// True if no other process is using the ring. In that case, no process can join until this process
    /// leaves.
    pub(crate) fn is_alone(&self) -> bool {
        locks::lock(&self.file, MEMBERS).unwrap_or(false)
    }

    /// The stage with this progress word, and the number of the worker if there are several.
    pub(crate) fn stage(&self, word: usize) -> (&str, Option<usize>) {
        let mut first = 0;
        for (stage, workers) in stages(self.front.text()) {
            if word < first + workers {
                return (stage, (workers > 1).then(|| word - first));
            }
            first += workers;
        }
        ("", None)
    }

    /// The label of the stage with this progress word, as in `work[2]`.
    pub(crate) fn label(&self, word: usize) -> String {
        match self.stage(word) {
            (stage, None) => stage.to_owned(),
            (stage, Some(worker)) => format!("{stage}[{worker}]"),
        }
    }

    /// Records the death of a stage's or the producer's process as the pipeline's failure.
    pub(crate) fn fail_by_death(&self, seat: usize, sequence: i64) {
        // Relaxed: this process has the seat.
        let pid = self.seat(seat).pid.load(Ordering::Relaxed);
        let failure = FailureText {
            stage: seat.checked_sub(1).map_or("producer", |word| self.stage(word).0).to_owned(),
            sequence,
            thread: format!("process {pid}"),
            panic: false,
            cause: Died { pid }.to_string(),
        };
        self.fail(&failure, pid);
    }

    /// Maps the whole file read-only.
    pub(crate) fn map_to_read(&self) -> io::Result<MmapRaw> {
        MmapOptions::new().map_raw_read_only(&self.file)
    }

    /// Maps everything after the front, for reading and writing.
    pub(crate) fn map_memory(&self) -> io::Result<MmapRaw> {
        let header = self.front.header();
        let mut options = MmapOptions::new();
        options.offset(header.front_bytes as u64).len(header.layout.bytes).populate().map_raw(&self.file)
    }

    /// Fails if the ring was created with a different declaration than `here`.
    pub(crate) fn compare(&self, here: &str) -> Result<(), Error> {
        if !self.front.is_usable() {
            let reason = "an older version of disruptor-ipc created it; restart the program that created it \
                          with this version";
            return Err(Error::NotARing { file: self.path.clone(), reason });
        }
        match difference(self.front.text(), here) {
            None => Ok(()),
            Some((there, here)) => Err(Error::Differs { ring: self.name.clone(), there, here }),
        }
    }

    /// Returns the error for a file whose parts are inconsistent.
    pub(crate) fn damaged(&self) -> Error {
        Error::NotARing { file: self.path.clone(), reason: "its size is wrong" }
    }

    /// Returns the progress words of the stages that haven't ended. The pipeline must currently be using the
    /// segment.
    fn running(&self) -> impl Iterator<Item = usize> {
        // Acquire: pairs with the Release stores in `map` and `unmap`.
        // Two stages may end at the same time in two processes. These fences guarantee that at least one
        // stage sees that both have ended.
        fence(Ordering::SeqCst);
        let (memory, layout) = (self.memory.load(Ordering::Acquire), &self.front.header().layout);
        // SAFETY: the pipeline's memory is mapped at this address with this layout, and each progress word
        // has a seat.
        (0..self.front.seats().len() - 1)
            .filter(move |word| unsafe { !processes::stage(memory, layout, *word).1 })
    }
}

/// The message of a failure in another process.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Reason(String);

fn system(ring: &str, action: &'static str, source: io::Error) -> Error {
    Error::System { ring: ring.to_owned(), action, source }
}

// SAFETY: each process maps the same file. A new file is zeroed, and the marks are stored in `front`.
unsafe impl processes::Segment for Segment {
    fn is_new(&self) -> bool {
        self.is_new
    }

    fn id(&self) -> u128 {
        self.id
    }

    fn take_poller(&self, word: usize) -> bool {
        self.take(word + 1).is_ok()
    }

    unsafe fn map(&self, pages: *mut u8, bytes: usize) -> io::Result<()> {
        // SAFETY: the call has no preconditions, and only returns a number.
        let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
        if usize::try_from(page) != Ok(PAGE) {
            let message = format!("this kernel has pages of {page} bytes, and a ring needs {PAGE}");
            return Err(io::Error::new(io::ErrorKind::Unsupported, message));
        }
        let (access, flags) =
            (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_SHARED | libc::MAP_FIXED | libc::MAP_POPULATE);
        let begin = self.front.header().front_bytes as libc::off_t;
        // SAFETY: the caller owns these pages, and the file is long enough.
        let place = unsafe { libc::mmap(pages.cast(), bytes, access, flags, self.file.as_raw_fd(), begin) };
        if place == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        // The Release store pairs with the Acquire load in `running`.
        self.memory.store(pages, Ordering::Release);
        Ok(())
    }

    unsafe fn unmap(&self, pages: *mut u8, bytes: usize) -> bool {
        // Release: pairs with the Acquire load in `running`.
        self.memory.store(ptr::null_mut(), Ordering::Release);
        let (access, flags) =
            (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_FIXED | libc::MAP_ANONYMOUS);
        // SAFETY: the caller owns these pages, and nobody uses them.
        unsafe { libc::mmap(pages.cast(), bytes, access, flags, -1, 0) != libc::MAP_FAILED }
    }

    fn marks(&self) -> *const AtomicU64 {
        self.front.marks()
    }

    fn notes(&self) -> &[AtomicU64] {
        self.front.notes()
    }

    fn tell(&self, news: News<'_>) {
        let header = self.front.header();
        // AcqRel: pairs with the loads in `watch`. A process that sees the new state also sees all earlier
        // writes.
        let rises_to = |state| header.state.fetch_max(state, Ordering::AcqRel) < state;
        let is_news = match news {
            News::Closing => rises_to(CLOSING),
            News::Halting => rises_to(HALTED),
            News::Failed(failure) => {
                let text = FailureText {
                    stage: failure.stage().to_owned(),
                    sequence: failure.sequence(),
                    thread: failure.thread().to_owned(),
                    panic: failure.is_panic(),
                    cause: failure.cause().to_string(),
                };
                return self.fail(&text, 0);
            }
            News::StageEnded => {
                point("stage.ended");
                if self.running().next().is_none() {
                    self.unlink();
                }
                true
            }
            News::Tasks => true,
        };
        if is_news {
            point("news.written");
            header.news.raise();
        }
    }

    fn failure(&self) -> Option<(FailureText, BoxError)> {
        let (text, died) = self.front.failure()?;
        let error: BoxError =
            if died == 0 { Box::new(Reason(text.cause.clone())) } else { Box::new(Died { pid: died }) };
        Some((text, error))
    }

    fn waits_for_nobody(&self) -> bool {
        // Relaxed: it follows an Acquire load of the seat's state.
        let runs = |word: usize| {
            let seat = self.seat(word + 1);
            matches!(seat.state(), SeatState::Taken | SeatState::Skipped)
                && !is_stopped(seat.pid.load(Ordering::Relaxed))
        };
        self.running().any(|word| !runs(word))
    }
}

impl fmt::Debug for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Segment").field("path", &self.path).finish_non_exhaustive()
    }
}
