//! The command line.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use lexopt::prelude::*;

use crate::Outcome;
use crate::plan::{Load, Side};

const USAGE: &str = "\
usage: ledger-bench PROGRAM [DIRECTORY [ROUNDS [SECONDS]]] [OPTIONS]

  PROGRAM          a release build of examples/ledger. With --at, it is ignored
  DIRECTORY        where the servers write [default: .]
  ROUNDS, SECONDS  how often and how long each row is measured [default: 5, 1.5]
  --nodes LIST     of 1,3
  --sides LIST     of ours,user,other,sending,silent,binary,counter,melin,peer,floor
  --loads LIST     of 1,64,deep-64,1024,rate-1000,rate-10000,rate-100000,http-1,http-64,failover,http-failover
  --other PROGRAM  a second build of examples/ledger, for the side `other`. Three nodes need its --peers,
                   and loads without HTTP need its client protocol
  --at SIDE=LIST   calls servers that already run at these addresses, such as ours=10.0.0.1:8080,10.0.0.2:8080,
                   10.0.0.3:8080. Name the leader first. Repeat it for each side: no other side runs then

By default, a list has all its values.

To start the servers for --at, on machines that only you can reach:
  ours             examples/ledger, with its usual options. Raise server.limits.requests_per_second
  binary, counter  LEDGER_BENCH_SERVE=SIDE ledger-bench, with the same options
  melin            ledger-bench serve-melin DIRECTORY --bind ADDRESS --ack-policy two-disks, and on the leader
                   --replication-bind ADDRESS --no-degraded-acks, on the others --replica-of ADDRESS
  floor            ledger-bench serve-floor FILE ADDRESS, and on the leader the other addresses too";

pub(crate) struct Options {
    pub(crate) program: PathBuf,
    pub(crate) other: Option<PathBuf>,
    pub(crate) directory: PathBuf,
    pub(crate) rounds: usize,
    pub(crate) length: Duration,
    pub(crate) nodes: Vec<usize>,
    pub(crate) sides: Vec<Side>,
    pub(crate) loads: Vec<Load>,
    pub(crate) remotes: Vec<Remote>,
}

/// The servers of a side that the user has started.
pub(crate) struct Remote {
    pub(crate) side: Side,
    pub(crate) addresses: Vec<SocketAddr>,
}

impl Remote {
    const SIDES: [Side; 6] = [Side::Ours, Side::Other, Side::Binary, Side::Counter, Side::Melin, Side::Floor];

    fn parse(text: &str) -> Outcome<Self> {
        let (name, list) = text.split_once('=').ok_or("--at needs SIDE=ADDRESS,ADDRESS,…")?;
        let side = Self::SIDES.into_iter().find(|side| side.name() == name);
        let side =
            side.ok_or_else(|| format!("--at takes only {}", Self::SIDES.map(Side::name).join(",")))?;
        let mut addresses = Vec::new();
        for address in list.split(',') {
            let mut found = address.to_socket_addrs().map_err(|error| format!("`{address}`: {error}"))?;
            addresses.push(found.next().ok_or_else(|| format!("`{address}` has no address"))?);
        }
        Ok(Self { side, addresses })
    }
}

impl Options {
    /// Prints the usage and exits if the arguments ask for it, or name no program.
    pub(crate) fn parse() -> Outcome<Self> {
        let mut parser = lexopt::Parser::from_env();
        let mut values = Vec::new();
        let mut other = None;
        let mut nodes = vec![1, 3];
        let mut sides = None;
        let mut loads = Load::ALL.to_vec();
        let mut remotes = Vec::new();
        while let Some(argument) = parser.next()? {
            match argument {
                Long("nodes") => nodes = choose(&mut parser, &[1, 3], usize::to_string)?,
                Long("sides") => sides = Some(choose(&mut parser, &Side::ALL, |it| it.name().to_owned())?),
                Long("loads") => loads = choose(&mut parser, &Load::ALL, |it| it.name.to_owned())?,
                Long("other") => other = Some(existing(&parser.value()?.string()?)?),
                Long("at") => remotes.push(Remote::parse(&parser.value()?.string()?)?),
                Long("help") | Short('h') => exit_with_usage(0),
                Value(value) if values.len() < 4 => values.push(value.string()?),
                _ => return Err(argument.unexpected().into()),
            }
        }
        if let Some(first) = remotes.first() {
            if remotes.iter().any(|remote| remote.addresses.len() != first.addresses.len()) {
                return Err("each --at needs the same number of servers".into());
            }
            nodes = vec![first.addresses.len()];
            sides = Some(remotes.iter().map(|remote| remote.side).collect());
            loads.retain(|load| !load.kills_leader);
        } else if values.is_empty() {
            exit_with_usage(2);
        }
        let value = |index: usize, default| values.get(index).map_or(default, String::as_str);
        let available = || Side::ALL.into_iter().filter(|it| *it != Side::Other || other.is_some()).collect();
        Ok(Self {
            program: existing(value(0, "."))?,
            directory: existing(value(1, "."))?,
            rounds: value(2, "5").parse()?,
            length: Duration::try_from_secs_f64(value(3, "1.5").parse()?)?,
            sides: sides.unwrap_or_else(available),
            other,
            nodes,
            loads,
            remotes,
        })
    }
}

fn exit_with_usage(code: i32) -> ! {
    eprintln!("{USAGE}");
    std::process::exit(code)
}

fn existing(path: &str) -> Outcome<PathBuf> {
    Ok(std::fs::canonicalize(path).map_err(|error| format!("{path}: {error}"))?)
}

/// Reads an option's list of names, which are separated by commas.
fn choose<T: Copy>(parser: &mut lexopt::Parser, all: &[T], name: fn(&T) -> String) -> Outcome<Vec<T>> {
    let names: Vec<_> = all.iter().map(name).collect();
    let find = |word: &str| match names.iter().position(|name| name == word) {
        Some(index) => Ok(all[index]),
        None => Err(format!("`{word}` is none of {}", names.join(",")).into()),
    };
    parser.value()?.string()?.split(',').map(find).collect()
}
