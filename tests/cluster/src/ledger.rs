//! Clients of the service in `examples/ledger`, and what they check.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use disruptor_client::Service;
use serde_json::{Value, json};

use crate::client::Client;
use crate::model::{self, ACCOUNTS, Call, Query, Transfer};
use crate::network::Host;
use crate::progress::{Progress, wait};
use crate::servers::Access;

/// The name under which the example serves its service.
pub(crate) const NAME: &str = "ledger";
const PATH: &str = "/api/v1/disruptor/ledger";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay before a client retries on the next node.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A client may repeat any of this many most recently answered calls.
const MAX_REPEAT_DISTANCE: usize = 200;

/// The mean number of calls between two snapshots.
const SNAPSHOT_CALLS: u32 = 200;

/// How the clients behave.
#[derive(Clone, Copy)]
pub(crate) struct Mix {
    pub(crate) clients: u16,
    /// The maximum delay between two calls of a client.
    pub(crate) pause: Duration,
    pub(crate) target: Target,
}

/// Which nodes the clients call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    /// A random node for each call. The clients also query balances and repeat old calls.
    Random,
    /// The leader, through the connection of `disruptor-client`, which finds the next one by itself.
    Connection,
}

impl Mix {
    /// About 60 requests a second, so that a debug build can run next to other work.
    pub(crate) const VARIED: Self =
        Self { clients: 4, pause: Duration::from_millis(200), target: Target::Random };
}

/// What clients have seen.
#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) calls: Vec<Call>,
    queries: Vec<Query>,
}

pub(crate) struct Transfers {
    pub(crate) progress: Arc<Progress>,
    clients: Vec<JoinHandle<Seen>>,
}

/// Waits until all three nodes are voters of the ledger, and answer queries.
pub(crate) fn begin(access: &Access) -> io::Result<Client> {
    let client = Client::new(access, Duration::from_secs(30));
    wait("three nodes to serve the ledger", || {
        (0..3).try_for_each(|node| {
            let replica = client.replica(node).unwrap_or_default();
            let has_voters = replica["voters"].as_array().is_some_and(|voters| voters.len() == 3);
            if has_voters && query(&client, node, 0, false).is_ok() {
                Ok(())
            } else {
                Err(replica.to_string())
            }
        })
    })?;
    Ok(client)
}

impl Transfers {
    pub(crate) fn start(access: &Access, mix: Mix, seed: u64) -> Self {
        let progress = Arc::new(Progress::default());
        let start = |client| {
            let (access, progress) = (access.clone(), Arc::clone(&progress));
            thread::spawn(move || transfer(&access, &progress, mix, seed << 16 | u64::from(client)))
        };
        Self { clients: (0..mix.clients).map(start).collect(), progress }
    }

    /// Lets each client finish its call. Returns what the clients have seen, and the violations.
    pub(crate) fn stop(self, client: &Client) -> (Seen, Vec<String>) {
        self.progress.stop();
        let mut all = Seen::default();
        for seen in self.clients.into_iter().map(|client| client.join().expect("no panic")) {
            all.calls.extend(seen.calls);
            all.queries.extend(seen.queries);
        }
        let mut problems = self.progress.take_wrong();
        // Query every balance on every node after the last call. Checking these queries against the model
        // shows whether all replicas have the same state.
        let last = all.calls.iter().map(|call| call.sequence).max().unwrap_or(0);
        for (node, host) in Host::NODES.into_iter().enumerate() {
            let has_all = wait(&format!("{host} to apply the last call"), || {
                (0..ACCOUNTS.len()).try_for_each(|account| {
                    let result = query(client, node, account, false).map_err(|it| it.unwrap_or_default())?;
                    all.queries.push(result);
                    if result.sequence >= last { Ok(()) } else { Err(format!("{result:?}, not {last}")) }
                })
            });
            problems.extend(has_all.err().map(|error| error.to_string()));
        }
        problems.extend(model::check(&mut all.calls, &all.queries));
        (all, problems)
    }

    /// Like [`stop`](Self::stop), but also checks the outputs. Returns what was compared, and the violations.
    pub(crate) fn check(self, client: &Client) -> (String, Vec<String>) {
        let (Seen { calls, queries }, mut problems) = self.stop(client);
        for (node, host) in Host::NODES.into_iter().enumerate() {
            let compared =
                wait(&format!("{host} to have the right outputs"), || compare_outputs(client, node, &calls));
            problems.extend(compared.err().map(|error| error.to_string()));
        }
        let refused = calls.iter().filter(|call| !call.is_booked).count();
        let linearizable = queries.iter().filter(|query| query.span.is_some()).count();
        let (calls, queries) = (calls.len(), queries.len());
        (
            format!("{calls} calls ({refused} refused) and {queries} queries ({linearizable} linearizable)"),
            problems,
        )
    }
}

/// Checks that a node has one output for each booked transfer. `calls` are in order.
fn compare_outputs(client: &Client, node: usize, calls: &[Call]) -> Result<(), String> {
    let read = |path: &str| {
        let mut response = client.get(node, &format!("{PATH}-outputs{path}"))?;
        response.body_mut().with_config().limit(u64::MAX).read_to_string()
    };
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap_or_default();
    let text = read("/events?from=0&follow=false").map_err(|error| error.to_string())?;
    let mut outputs = text.lines().map(parse);
    for (sequence, call) in calls.iter().filter(|call| call.is_booked).enumerate() {
        let output = outputs.next().unwrap_or_default();
        if output["sequence"] != sequence || output["data"] != call.transfer.to_json() {
            return Err(format!("output {sequence} should belong to {call:?}, but is {output}"));
        }
    }
    outputs.next().map_or(Ok(()), |output| Err(format!("no call explains the output {output}")))
}

/// Runs one client. It retries each call until it has the reply, so the model knows every call.
fn transfer(access: &Access, progress: &Progress, mix: Mix, seed: u64) -> Seen {
    let (mut random, client) = (fastrand::Rng::with_seed(seed), Client::new(access, REQUEST_TIMEOUT));
    let (mut seen, mut node) = (Seen::default(), 0);
    let key = |number: usize| format!("{seed}-{number}");
    let service = (mix.target == Target::Connection).then(|| connect(access));
    let call = |node: &mut usize, key: &str, transfer| match &service {
        Some(service) => call_connected(service, progress, transfer),
        None => call(&client, progress, node, key, transfer),
    };
    while !progress.stops() {
        let from = random.usize(..ACCOUNTS.len());
        let to = (from + random.usize(1..ACCOUNTS.len())) % ACCOUNTS.len();
        let transfer = Transfer { from, to, amount: random.i64(1..100) };
        let Some(new) = call(&mut node, &key(seen.calls.len()), transfer) else { break };
        seen.calls.push(new);
        progress.count_acknowledged();
        if mix.target == Target::Random {
            match query(&client, random.usize(..3), from, random.bool()) {
                Ok(result) => seen.queries.push(result),
                Err(wrong) => wrong.into_iter().for_each(|text| progress.add_wrong(text)),
            }
            if random.u32(..10) == 0 {
                let number =
                    random.usize(seen.calls.len().saturating_sub(MAX_REPEAT_DISTANCE)..seen.calls.len());
                let old = seen.calls[number];
                let again = call(&mut node, &key(number), old.transfer);
                if again.is_some_and(|it| (it.sequence, it.is_booked) != (old.sequence, old.is_booked)) {
                    progress.add_wrong(format!("a retry of {old:?} got another reply: {again:?}"));
                }
            }
            node = random.usize(..3);
            if random.u32(..SNAPSHOT_CALLS) == 0 {
                // Ignore errors. A fault may make this request fail, and a later request will take a snapshot
                // instead.
                drop(client.post(node, &format!("{PATH}/service/snapshot"), None, ""));
            }
        }
        thread::sleep(mix.pause.mul_f64(random.f64()));
    }
    seen
}

/// Sends a call to each node in turn until it gets a reply. Returns `None` if the run is abandoned.
fn call(
    client: &Client,
    progress: &Progress,
    node: &mut usize,
    key: &str,
    transfer: Transfer,
) -> Option<Call> {
    let (body, begun) = (transfer.to_json().to_string(), Instant::now());
    while !progress.is_abandoned() {
        let sent = Instant::now();
        match request(client, *node, "call", Some(key), &body, |reply| reply["ok"].as_bool()) {
            Ok((sequence, is_booked)) => {
                return Some(Call { transfer, begun, sent, answered: Instant::now(), sequence, is_booked });
            }
            Err(wrong) => wrong.into_iter().for_each(|text| progress.add_wrong(text)),
        }
        *node = (*node + 1) % 3;
        thread::sleep(RETRY_DELAY);
    }
    None
}

fn connect(access: &Access) -> Service {
    // Beyond loopback, an address without a scheme means HTTPS.
    let urls = Vec::from_iter(access.nodes.iter().map(|node| format!("http://{node}")));
    let client = disruptor_client::Client::builder(&urls[0]).other_servers(&urls[1..]);
    client.token(&access.token).build().expect("the addresses are valid").service(NAME)
}

/// Returns `None` if the client gives up, which it must not do while two nodes run.
fn call_connected(service: &Service, progress: &Progress, transfer: Transfer) -> Option<Call> {
    let begun = Instant::now();
    let called = service.call::<Value>(&transfer.to_json());
    let reply = called.map_err(|error| progress.add_wrong(format!("a call has failed: {error}"))).ok()?;
    let (sequence, is_booked) = (reply.sequence, reply.reply["ok"] == true);
    Some(Call { transfer, begun, sent: begun, answered: Instant::now(), sequence, is_booked })
}

fn query(
    client: &Client,
    node: usize,
    account: usize,
    is_linearizable: bool,
) -> Result<Query, Option<String>> {
    let body = json!({"account": ACCOUNTS[account]}).to_string();
    let (route, sent) = (if is_linearizable { "query" } else { "query?stale=true" }, Instant::now());
    let (sequence, balance) = request(client, node, route, None, &body, |reply| reply["balance"].as_i64())?;
    Ok(Query { account, sequence, balance, span: is_linearizable.then(|| (sent, Instant::now())) })
}

/// Returns the sequence and the reply of one request. The error contains a message if the response is one
/// that no client should ever get.
fn request<T>(
    client: &Client,
    node: usize,
    route: &str,
    key: Option<&str>,
    body: &str,
    read: impl FnOnce(&Value) -> Option<T>,
) -> Result<(i64, T), Option<String>> {
    let mut response = client.post(node, &format!("{PATH}/{route}"), key, body).map_err(|_| None)?;
    let (status, text) = (response.status(), response.body_mut().read_to_string().map_err(|_| None)?);
    if matches!(status.as_u16(), 502..=504) {
        return Err(None);
    }
    let value: Value = serde_json::from_str(&text).unwrap_or_default();
    let result = value["sequence"].as_i64().zip(read(&value["reply"])).filter(|_| status.is_success());
    result.ok_or_else(|| Some(format!("{} responds to a {route} with {status}: {text}", Host::NODES[node])))
}
