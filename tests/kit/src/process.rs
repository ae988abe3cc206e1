//! Child processes that don't outlive their test.

use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::ops::{Deref, DerefMut};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::thread;

use crate::until;

/// A child process that is killed when this value is dropped. Its methods panic if the OS refuses them.
#[derive(Debug)]
pub struct Process {
    child: Child,
    stdout: Option<BufReader<ChildStdout>>,
}

impl Process {
    /// Returns a command whose process is also killed when the thread that started it exits. `setpriv`
    /// replaces itself with the program, so the id of the process is the program's. Only Linux can do this.
    pub fn tied_to_thread(program: impl AsRef<OsStr>) -> Command {
        if !cfg!(target_os = "linux") {
            return Command::new(program);
        }
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).arg(program);
        command
    }

    /// Starts a program.
    #[track_caller]
    pub fn spawn(command: &mut Command) -> Self {
        command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}")).into()
    }

    /// Starts a server, and waits until it prints its address. Panics with its log if it exits first.
    #[track_caller]
    pub fn serve(command: &mut Command) -> (Self, SocketAddr) {
        // The servers of a hung test outlive it. If they had its output, a pipe from `cargo test` would never end.
        let mut process = Self::spawn(command.stdout(Stdio::null()).stderr(Stdio::piped()));
        let (mut stderr, mut log) = (BufReader::new(process.stderr.take().expect("piped")), String::new());
        while !log.contains("listening on ") && stderr.read_line(&mut log).expect("text") > 0 {}
        let address = log.split_once("listening on ").and_then(|it| it.1.split(',').next()?.parse().ok());
        // A full pipe would block the server.
        thread::spawn(move || io::copy(&mut stderr, &mut io::sink()));
        (process, address.unwrap_or_else(|| panic!("{command:?} printed no address: {log}")))
    }

    /// Waits until a port on loopback accepts connections. Fails if the process exits first.
    pub fn wait_for_port(&mut self, port: u16) -> io::Result<()> {
        let mut exit = None;
        until("the server to listen", || {
            exit = self.try_wait().expect("a status");
            exit.is_some() || TcpStream::connect(("127.0.0.1", port)).is_ok()
        });
        exit.map_or(Ok(()), |status| Err(io::Error::other(format!("the server has ended with {status}"))))
    }

    /// Waits for the next line of the standard output, which must be piped. Panics if the output ends.
    #[track_caller]
    pub fn line(&mut self) -> String {
        let take = || BufReader::new(self.child.stdout.take().expect("piped"));
        match self.stdout.get_or_insert_with(take).lines().next() {
            Some(line) => line.expect("text"),
            None => panic!("the process has ended: {:?}", self.wait()),
        }
    }

    /// Sends a signal, such as `TERM`. The standard library can only send SIGKILL, so a shell does this.
    #[track_caller]
    pub fn signal(&self, name: &str) {
        let sent = Command::new("sh").args(["-c", "kill -s $0 $1", name, &self.id().to_string()]).status();
        assert!(sent.expect("a shell").success(), "SIG{name} wasn't sent");
    }

    /// Sends SIGKILL. Unlike [`Child::kill`], this waits until the process has exited.
    #[track_caller]
    pub fn kill(&mut self) {
        self.child.kill().and_then(|()| self.child.wait()).expect("killed");
    }
}

impl From<Child> for Process {
    fn from(child: Child) -> Self {
        Self { child, stdout: None }
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.child
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.child
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // A panic here would abort a test that is already failing.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
