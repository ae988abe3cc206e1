//! The words of a scenario. `ci/explore language` prints these comments.

use std::num::NonZeroU64;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Parser, Subcommand, ValueEnum, value_parser};
use humantime::parse_duration;

use crate::tracer::DiskState;

/// The first line: the cluster, and its load. Every cluster has the pipeline `orders`
#[derive(Clone, Parser)]
#[command(name = "cluster")]
pub(crate) struct Setup {
    /// Chooses the order of threads and requests, and all that the steps leave open
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    #[arg(long, default_value = "3")]
    #[arg(value_parser = PossibleValuesParser::new(SERVER_COUNTS).try_map(|count| count.parse::<usize>()))]
    pub(crate) servers: usize,
    /// Start so many further servers with `--second-site`
    #[arg(long, default_value_t = 0, value_parser = value_parser!(u8).range(..=3))]
    pub(crate) remote: u8,
    /// Put each pipeline on only so many servers
    #[arg(long, value_parser = value_parser!(u8).range(3..))]
    pub(crate) replicas: Option<u8>,
    /// Run this service's program instead of `disruptor serve`
    #[arg(long)]
    pub(crate) service: Option<String>,
    /// Start with `--cluster` and these seeds, instead of `--peers`
    #[arg(long, value_enum, value_name = "SEEDS")]
    pub(crate) gossip: Option<Seeds>,
    /// Tell the servers how many they are, with `bootstrap_expect`
    #[arg(long, requires = "gossip")]
    pub(crate) expect: bool,
    /// Take the first steps before any server has started. The cluster first settles, and the load begins,
    /// before a step other than a fault, `start` or `wait`
    #[arg(long)]
    pub(crate) unstarted: bool,
    /// How `--peers` or `--seed` names the servers
    #[arg(long, value_enum, default_value_t = Names::Addresses)]
    pub(crate) names: Names,
    /// How long each lookup of a name takes
    #[arg(long, default_value = "0s", value_parser = parse_at_most(MAX_LOOKUP_TIME))]
    pub(crate) lookups: Duration,
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u8).range(1..64))]
    pub(crate) cores: u8,
    /// The longest that a healthy disk needs for a sync
    #[arg(long, default_value = "1ms", value_parser = parse_at_most(MAX_SYNC_TIME))]
    pub(crate) sync: Duration,
    /// Hold up threads now and then, for up to 30 ms
    #[arg(long)]
    pub(crate) stalls: bool,
    #[arg(long)]
    pub(crate) no_balance: bool,
    /// The time between two scrubs. By default a server scrubs only after its start
    #[arg(long, value_parser = parse_at_most(MAX_SCRUB_INTERVAL))]
    pub(crate) scrub: Option<Duration>,
    /// Let the kernel write all back whenever the cluster has settled. Otherwise only the programs' own syncs
    /// make anything durable
    #[arg(long)]
    pub(crate) writeback: bool,
    /// Define the pipelines in the configuration, instead of through the API
    #[arg(long)]
    pub(crate) configured: bool,
    /// The retention of `orders`
    #[arg(long, default_value = "all", value_parser = parse_retention)]
    pub(crate) retention: String,
    /// The retention of the service's log
    #[arg(long, value_name = "RETENTION", value_parser = parse_retention, requires = "service")]
    pub(crate) log_retention: Option<String>,
    /// Route each event of `orders` to the pipeline `even` or `odd`, which have this retention
    #[arg(long, value_name = "RETENTION", value_parser = parse_retention)]
    pub(crate) routes: Option<String>,
    /// Give `orders` a `file` stage, in a directory that all servers share
    #[arg(long)]
    pub(crate) archive: bool,
    /// Give `orders` a `file` input
    #[arg(long)]
    pub(crate) input: bool,
    /// The mean time between the requests of each client. Without it, only `burst` publishes
    #[arg(long, value_parser = parse_duration)]
    pub(crate) pace: Option<Duration>,
    /// Pad events with up to so many bytes
    #[arg(long, default_value_t = 0, value_parser = value_parser!(u32).range(..=MAX_PADDING_BYTES))]
    pub(crate) padding: u32,
    /// Add clients that append conditionally
    #[arg(long)]
    pub(crate) conditions: bool,
    /// Add a client that calls the service over a WebSocket, in a session if the service has them
    #[arg(long, requires = "service")]
    pub(crate) connect: bool,
}

const SERVER_COUNTS: [&str; 6] = ["1", "3", "4", "5", "6", "7"];

/// Beyond these, a cluster needn't recover in the time that the checks allow.
const MAX_SYNC_TIME: Duration = Duration::from_millis(100);
const MAX_LOOKUP_TIME: Duration = Duration::from_secs(5);
const MAX_SCRUB_INTERVAL: Duration = Duration::from_secs(10);

const MAX_JUMP_SECONDS: i64 = 365 * 86_400;

/// An event's default limit is 1 MiB.
pub(crate) const MAX_PADDING_BYTES: i64 = 1_000_000;

/// A request with more padding than one event may have consists of this many events.
pub(crate) const MAX_BATCH_EVENTS: usize = 12;
const MAX_BURST_PADDING_BYTES: i64 = MAX_PADDING_BYTES * MAX_BATCH_EVENTS as i64;

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub(crate) enum Seeds {
    /// Each server lists all
    All,
    /// Each server lists the first. Once the cluster has settled, the first lists the second
    First,
    /// Each server lists the next
    Ring,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub(crate) enum Names {
    Addresses,
    Hosts,
    /// Host names, of which each server resolves its own to a loopback address
    OwnLoopback,
}

/// The other lines. SERVERS is `leader`, `all`, `remote` for the remote standbys, `operator` for the machine of
/// the CLI, or letters such as `a` or `b,c`. `a` led when the cluster was last whole. The next letters are its
/// standbys, then the servers without a replica, and last the remote standbys
#[derive(Clone, Parser)]
#[command(name = "", no_binary_name = true, disable_help_subcommand = true)]
pub(crate) enum Action {
    #[command(flatten)]
    Fault(Fault),
    /// Let time pass
    Wait {
        #[arg(value_parser = parse_duration)]
        time: Duration,
    },
    /// End all faults, and check everything. This also follows the last step
    Settle,
    /// Publish so many requests, one after the other
    Burst {
        requests: u32,
        #[arg(long, default_value_t = 0, value_parser = value_parser!(u32).range(..=MAX_BURST_PADDING_BYTES))]
        padding: u32,
    },
    /// Send half a request, and then nothing
    Stall {
        server: Who,
    },
    /// Restart all servers with small disks, and write more than fits. Retention must make room, also after a
    /// group has held it up until the disks were full
    Fill,
    /// Start servers that are down
    Start {
        servers: Who,
    },
    /// Damage one file of a server, which is killed first unless it is to stay `--live`
    Damage(Damage),
    /// Flip a bit on every server at once, each in another place: in other events of a journal, or in the files
    /// of another pipeline
    DamageAll {
        /// A part of the files' paths, in which `*` stands for anything. Commas separate alternatives
        file: String,
        #[arg(long)]
        live: bool,
    },
    /// Kill a server, and empty its disk
    Wipe {
        server: Who,
    },
    /// Stop a server, move a pipeline's directory out of its data, and start it
    MoveOut {
        server: Who,
        /// By default that of the service, or else `orders`
        pipeline: Option<Pipeline>,
    },
    /// Stop a server, and replace the data of another with a copy
    Copy {
        from: Who,
        to: Who,
    },
    /// Stop all servers, and replace each one's data with a copy of itself
    CopyAll {
        /// Leave this server running, and its data in place
        #[arg(long)]
        except: Option<Who>,
    },
    /// Like `copy-all`, but copy a pipeline's Raft log a few events before the other files
    CopySlowly,
    /// Take a snapshot of a server's disk, and restore it after this time
    Revert {
        server: Who,
        #[arg(value_parser = parse_duration)]
        time: Duration,
    },
    /// Make a server the leader of a pipeline, by default that of the service or else `orders`
    Promote {
        server: Who,
        pipeline: Option<Pipeline>,
    },
    /// Run `cluster resolve` although nothing is wrong, which must lose nothing
    Resolve {
        server: Who,
        /// First stop this server. The command may then be refused
        #[arg(long)]
        without: Option<Who>,
    },
    /// Change a pipeline's retention
    Change {
        server: Who,
        pipeline: Pipeline,
        #[arg(value_parser = parse_retention)]
        retention: String,
    },
    /// Add a pipeline to each server's configuration, validate that, and send SIGHUP
    Reconfigure {
        /// The file also has a mistake, so the old settings must stay
        #[arg(long)]
        invalid: bool,
    },
    /// Edit the same revision of `orders` through two servers
    Edit {
        one: Who,
        other: Who,
    },
    Delete {
        server: Who,
        pipeline: Pipeline,
    },
    /// Create the pipelines that were deleted
    Create {
        server: Who,
    },
    /// Replace the consumer group of `orders`
    Group {
        server: Who,
        /// Its worker begins only after the last step
        #[arg(long)]
        idle: bool,
    },
    /// Stop the stages of `orders`, until the cluster settles
    StopStages {
        server: Who,
    },
    /// Remove the route and add it again, so that it resends all events. Its targets must still know their ids
    Resend {
        server: Who,
    },
    /// Have the service take a snapshot
    Snapshot {
        server: Who,
    },
    /// Send the call on which the service fails, and skip it
    Skip {
        server: Who,
        /// First run `service restart`, after which it must fail again
        #[arg(long)]
        restart: bool,
    },
    /// Restart each server with the service's next version, and switch to that
    UpgradeService {
        server: Who,
    },
    /// Give this server the service's new build, or another one if it has it. The rest follow at the end
    Deploy {
        server: Who,
        /// End the old build with SIGKILL
        #[arg(long)]
        kill: bool,
    },
    /// Let a standby diverge with another build of the service, and repair it. A fault interrupts the repair
    Diverge {
        server: Who,
    },
    /// Let all replicas diverge with another build, accept this one's results, and repair the others
    AcceptDivergence {
        server: Who,
    },
    /// Rotate the input's file
    RotateInput,
    /// Put an invalid line into the input's file, ask each server, and remove the line
    SpoilInput,
    /// Take a backup, and verify it
    Backup {
        server: Who,
        #[command(flatten)]
        options: BackupOptions,
    },
    /// Delete the pipelines, and restore them into the running cluster
    Restore {
        server: Who,
        /// Their stages must wait for `pipeline start`
        #[arg(long)]
        stopped: bool,
        /// Leave the cluster alone, and restore them into a new server that has none
        #[arg(long, conflicts_with = "stopped")]
        local: bool,
    },
    /// Give all servers empty disks, restore on one, and make a cluster of it
    RestoreCluster {
        server: Who,
    },
    /// Restore one server's directory while the others run, and later empty it
    RestoreServer {
        server: Who,
    },
    /// Turn a single server into a cluster of three
    Convert,
    /// Add a server, which is told only of this one
    Add {
        peer: Who,
        /// It is at the other site
        #[arg(long)]
        remote: bool,
    },
    /// Run `cluster rebalance`. If it fails, the operator repeats it when the cluster settles
    Rebalance {
        server: Who,
        /// Move all replicas away from these servers
        #[arg(long)]
        without: Option<Who>,
    },
    /// Move the replicas away from these servers, run `cluster leave` against them at once, and stop those that
    /// have left for good
    Leave {
        servers: Who,
    },
    /// Lose a server for good, and run `cluster remove`
    Remove {
        server: Who,
    },
    /// Add a server, and remove this one
    Replace {
        server: Who,
        /// It is lost for good before the new one starts
        #[arg(long)]
        dead: bool,
    },
    /// Restart a server under another name
    Rename {
        server: Who,
    },
    /// Restart a server at another address
    Move {
        server: Who,
    },
    /// Lose all voters but these, and run `cluster recover` against the first
    Recover {
        survivors: Who,
        #[command(flatten)]
        options: RecoverOptions,
    },
    /// Cut the power of all voters, and run `cluster recover` against a remote standby. The lost site then
    /// returns, at first without a link to the other
    LoseSite {
        /// First stop the load, and wait until no lag remains. Nothing may then be lost
        #[arg(long)]
        caught_up: bool,
        /// Its servers return with empty disks
        #[arg(long)]
        empty: bool,
    },
    /// Change the secret, in three rolling restarts
    RotateSecret,
}

/// These return at once, and so can interrupt an action.
#[derive(Clone, Subcommand)]
pub(crate) enum Fault {
    /// Send SIGKILL
    Kill(Span),
    /// Send SIGTERM. If the cluster is whole, the others must take writes within a second
    Stop(Span),
    /// Send SIGSTOP
    Pause(Span),
    /// Cut the power
    Power(Span),
    /// Send SIGHUP
    Reload { servers: Who },
    /// Let disks fail
    Disk {
        #[arg(value_enum)]
        state: DiskState,
        #[command(flatten)]
        span: Span,
    },
    /// Let nothing pass between these servers and the others
    Cut {
        #[command(flatten)]
        span: Span,
        /// Only the links to these
        #[arg(long)]
        from: Option<Who>,
        /// Only what these servers send
        #[arg(long)]
        one_way: bool,
    },
    /// Delay all that these servers send or receive
    Delay {
        #[arg(value_parser = parse_duration)]
        delay: Duration,
        #[command(flatten)]
        span: Span,
    },
    /// Limit the rate of these servers' links
    Throttle {
        bytes_per_second: NonZeroU64,
        #[command(flatten)]
        span: Span,
    },
    /// Let so many percent of these servers' segments break their connection
    Resets {
        #[arg(value_parser = value_parser!(u8).range(..=100))]
        percent: u8,
        #[command(flatten)]
        span: Span,
    },
    /// Let no name resolve
    NoNames(Span),
    /// Keep clients connected that never finish. The cluster still counts as whole
    SlowClients {
        #[arg(value_enum)]
        habit: Habit,
        #[command(flatten)]
        span: Span,
    },
    /// Make wall clocks wrong by so many seconds, until they are corrected
    Clock {
        #[arg(allow_negative_numbers = true)]
        #[arg(value_parser = value_parser!(i64).range(-MAX_JUMP_SECONDS..=MAX_JUMP_SECONDS))]
        seconds: i64,
        #[command(flatten)]
        span: Span,
    },
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub(crate) enum Habit {
    /// Sends half of a request's head
    HalfHead,
    /// Sends half of a body
    HalfBody,
    /// Sends a body byte by byte, and so never times out
    Trickle,
    /// Follows `orders`, and reads nothing
    Reader,
    /// Sends many requests on one connection, and reads no response
    Pipelined,
    /// Sends queries on a service's WebSocket, and reads nothing
    Socket,
    /// One client of each kind
    All,
}

#[derive(Clone, Args)]
pub(crate) struct Damage {
    pub(crate) server: Who,
    #[arg(value_enum)]
    pub(crate) harm: Harm,
    /// A part of the file's path, in which `*` stands for anything
    pub(crate) file: String,
    /// Choose the last write, instead of any
    #[arg(long)]
    pub(crate) last: bool,
    /// Choose this byte
    #[arg(long, conflicts_with = "last")]
    pub(crate) at: Option<usize>,
    #[arg(long)]
    pub(crate) live: bool,
}

#[derive(Clone, Copy, Args)]
pub(crate) struct RecoverOptions {
    /// First choose its replicas, with `cluster resolve`
    #[arg(long)]
    pub(crate) resolve: bool,
    /// It is the only survivor, and a bit has flipped in its files of Raft
    #[arg(long)]
    pub(crate) damaged: bool,
    /// That bit is in this checkpoint
    #[arg(long, value_enum, requires = "damaged")]
    pub(crate) checkpoint: Option<Checkpoint>,
    /// A lost server has events that the survivors lack, and comes back with them afterwards
    #[arg(long)]
    pub(crate) comeback: bool,
    /// That server has also seen this change of `orders`, which the survivors have missed
    #[arg(long, value_enum, requires = "comeback")]
    pub(crate) missed: Option<MissedChange>,
    /// Run the command before the survivors have noticed the loss
    #[arg(long, conflicts_with = "resolve")]
    pub(crate) at_once: bool,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Checkpoint {
    /// That of `orders`, or of the service
    Pipeline,
    /// That of the list of pipelines
    List,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum MissedChange {
    Deletion,
    /// Its retention becomes one second
    Retention,
}

#[derive(Clone, Copy, Default, Args)]
pub(crate) struct BackupOptions {
    /// Remove all but so many backups
    #[arg(long, value_parser = value_parser!(u8).range(1..))]
    pub(crate) keep: Option<u8>,
    /// Spare none of the others
    #[arg(long, requires = "keep")]
    pub(crate) remove_deleted: bool,
    /// Damage a file of the last backup, and copy everything again
    #[arg(long)]
    pub(crate) full: bool,
}

#[derive(Clone, Args)]
pub(crate) struct Span {
    pub(crate) servers: Who,
    /// When the fault ends, and servers start again. Without it, the fault lasts until the cluster settles
    #[arg(long = "for", value_parser = parse_duration)]
    pub(crate) time: Option<Duration>,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub(crate) enum Harm {
    /// One bit flips
    Bit,
    /// A block of 4 KiB becomes zeroes or noise
    Block,
    /// The file ends early
    Truncated,
    Missing,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Pipeline {
    Orders,
    Even,
    Odd,
}

impl Pipeline {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Orders => "orders",
            Self::Even => "even",
            Self::Odd => "odd",
        }
    }
}

#[derive(Clone)]
pub(crate) enum Who {
    Leader,
    All,
    Remote,
    Operator,
    /// Places among the members. They wrap around if there are fewer.
    Places(Vec<usize>),
}

impl FromStr for Who {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let place = |letter: &str| match letter.as_bytes() {
            [letter @ b'a'..=b'i'] => Ok(usize::from(letter - b'a')),
            _ => {
                Err("write `leader`, `all`, `remote`, `operator`, or letters from `a` to `i`, such as `b,c`")
            }
        };
        match text {
            "leader" => Ok(Self::Leader),
            "all" => Ok(Self::All),
            "remote" => Ok(Self::Remote),
            "operator" => Ok(Self::Operator),
            _ => text.split(',').map(place).collect::<Result<_, _>>().map(Self::Places),
        }
    }
}

fn parse_at_most(limit: Duration) -> impl Fn(&str) -> Result<Duration, String> + Clone {
    move |text| {
        let time = parse_duration(text).map_err(|error| error.to_string())?;
        if time <= limit { Ok(time) } else { Err(format!("write at most {limit:?}")) }
    }
}

fn parse_retention(text: &str) -> Result<String, &'static str> {
    let is_number = |unit| text.strip_suffix(unit).is_some_and(|number| number.parse::<u32>().is_ok());
    if text == "all" || ["s", "KiB", "MiB"].into_iter().any(is_number) {
        Ok(text.to_owned())
    } else {
        Err("write `all`, seconds such as `8s`, or a size such as `256KiB` or `1MiB`")
    }
}
