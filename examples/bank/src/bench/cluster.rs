//! Servers on loopback, each in a process of its own, and what those have used.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use disruptor_client::Client;
use serde_json::json;
use tempfile::TempDir;
use testkit::{free_port, until};

/// Has this program serve, with that many partitions.
pub(crate) const SERVE: &str = "BANK_BENCH_PARTITIONS";

pub(crate) struct Cluster {
    servers: Vec<Child>,
    pub(crate) client: Client,
    _data: TempDir,
}

impl Cluster {
    /// With `link`, one more server is a remote standby, whose connections delay each direction by that time.
    pub(crate) fn start(voters: usize, partitions: u32, link: Option<Duration>) -> Self {
        let data = tempfile::tempdir_in(".").expect("a directory");
        let ports =
            Vec::from_iter((0..voters + usize::from(link.is_some())).map(|_| [(); 2].map(|()| free_port())));
        let mut peers = serde_json::Map::new();
        let mut servers = Vec::new();
        for (node, [_, raft]) in ports.iter().enumerate() {
            let advertised = link.filter(|_| node == voters).map_or(*raft, |delay| slow_link(*raft, delay));
            peers.insert(format!("n{node}"), format!("127.0.0.1:{advertised}").into());
        }
        for (node, [http, raft]) in ports.iter().enumerate() {
            let cluster = json!({
                "node": format!("n{node}"), "peers": peers, "bind": format!("127.0.0.1:{raft}"),
                "second_site": node == voters, "lease": "2 s",
            });
            let server = json!({"bind": format!("127.0.0.1:{http}"), "cluster": cluster});
            let config = data.path().join(format!("n{node}.json"));
            let pipelines = json!([{"name": "bank", "replicas": 3}]);
            fs::write(&config, json!({"server": server, "pipelines": pipelines}).to_string())
                .expect("written");
            let mut command = Command::new(std::env::current_exe().expect("this program"));
            command.env(SERVE, partitions.to_string()).arg("--config").arg(config);
            command
                .arg("--data")
                .arg(data.path().join(format!("n{node}")))
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            servers.push(command.spawn().expect("started"));
        }
        let client = Client::new(format!("127.0.0.1:{}", ports[0][0])).expect("an address");
        let cluster = Self { servers, client, _data: data };
        until("the replicas and the leaders are spread", || {
            let is_ready = cluster.client.cluster().is_ok_and(|it| {
                let led = it.pipelines.iter().filter(|it| it.leader.is_some() && it.voters.len() == 3);
                led.count() == partitions.max(1) as usize
            });
            is_ready && cluster.client.rebalance(&[]).is_ok_and(|moves| moves.is_empty())
        });
        if link.is_some() {
            let standby = Client::new(format!("127.0.0.1:{}", ports[voters][0])).expect("an address");
            until("the standby follows", || {
                standby.cluster().is_ok_and(|it| it.pipelines.iter().any(|it| it.leader.is_some()))
            });
        }
        cluster
    }

    /// Returns each server's processor time in nanoseconds, and the bytes that it has written to the disk.
    pub(crate) fn usage(&self) -> Vec<[f64; 2]> {
        let usage = |server: &Child| {
            let read =
                |file| fs::read_to_string(format!("/proc/{}/{file}", server.id())).expect("it runs on Linux");
            let number = |text: &str| text.parse::<f64>().expect("a number");
            let stat = read("stat");
            // `utime` and `stime`, in ticks of 10 ms, follow the program's name by 12 and 13 fields.
            let ticks: f64 =
                stat.rsplit_once(") ").expect("a name").1.split(' ').skip(11).take(2).map(number).sum();
            let io = read("io");
            [
                ticks * 1e7,
                number(io.lines().find_map(|it| it.strip_prefix("write_bytes: ")).expect("a count")),
            ]
        };
        self.servers.iter().map(usage).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for server in &mut self.servers {
            server.kill().and_then(|()| server.wait()).expect("it has ended");
        }
    }
}

/// Returns a port whose connections reach `port` after a delay.
fn slow_link(port: u16, delay: Duration) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let own = listener.local_addr().expect("an address").port();
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(("127.0.0.1", port)) else { continue };
            let [near_copy, far_copy] = [&near, &far].map(|it| it.try_clone().expect("a descriptor"));
            carry(near_copy, far_copy, delay);
            carry(far, near, delay);
        }
    });
    own
}

fn carry(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    let (sender, on_the_way) = mpsc::channel();
    to.set_nodelay(true).expect("a socket");
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer)
            && sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        let arrive = |(at, bytes): (Instant, Vec<u8>)| {
            thread::sleep(at.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)
        };
        drop(on_the_way.into_iter().try_for_each(arrive));
        drop(to.shutdown(std::net::Shutdown::Both));
    });
}
