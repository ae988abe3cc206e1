//! Partitions, placement and the second site, with servers in this process that run a bank.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{TcpListener, UdpSocket};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use disruptor_client::Client;
use disruptor_client::api::Code;
use disruptor_server::{Builder, Role, Served, Server, Token};
use disruptor_service::{Caller, Context, To, disruptor, state_as_json, stored_as_json};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::{free_port, until, within};

use crate::common::{Words, errors};
use crate::rig::eventually;

disruptor! {
    struct Bank;
    input: order: Order;
    reply: id: u64;
    partition: |order| &order.account;
    book(&order, context, bank: To<BankService>) -> id { state: Accounts };
    < journal -> replicate -> book >
}

/// Adds `cents` to an account, and has `payer` charged for them.
#[derive(Serialize, Deserialize)]
struct Order {
    account: String,
    cents: i64,
    payer: Option<String>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Accounts(BTreeMap<String, i64>);

stored_as_json!(Order);
state_as_json!(Accounts);

impl Accounts {
    fn book(&mut self, order: &Order, context: &mut Context, bank: &mut To<BankService>) -> u64 {
        assert_eq!(context.caller() == Some(Caller::service("bank")), order.payer.is_none());
        *self.0.entry(order.account.clone()).or_default() += order.cents;
        if let Some(payer) = order.payer.clone() {
            bank.send(&Order { account: payer, cents: -order.cents, payer: None });
            context.emit(&order.account);
        }
        context.next_id()
    }
}

fn with_bank(builder: Builder, partitions: u32) -> Builder {
    let bank = Served::new(Bank { book: Accounts::default() }.service().partitions(partitions))
        .query(|accounts: &Accounts, account: String| accounts.0.get(&account).copied().unwrap_or(0))
        .named_query("total", |accounts: &Accounts, (): ()| accounts.0.values().sum::<i64>());
    builder.bind("127.0.0.1:0").service("bank", bank)
}

/// Pays one cent from the account `bank` to the account with this number.
fn payment(number: u64) -> Value {
    json!({"account": format!("a{}", number % 10), "cents": 1, "payer": "bank"})
}

/// Waits until the books balance, and exactly this many payments were made.
fn wait_for_payments(client: &Client, payments: u64) {
    let bank = client.service("bank");
    eventually(|| {
        let totals = bank.named_query::<Vec<i64>>("total", &()).map_err(|it| it.to_string())?.reply;
        let own = bank.partition("bank").and_then(|it| it.query::<i64>("bank"));
        let found = (totals.iter().sum::<i64>(), own.map_err(|it| it.to_string())?.reply);
        (found == (0, -(payments as i64))).then_some(()).ok_or(format!("{found:?} for {payments}"))
    });
}

fn run(server: &Server, arguments: impl Words) -> Result<String, String> {
    let url = format!("http://{}", server.address());
    let mut command = Command::new(env!("CARGO_BIN_EXE_disruptor"));
    let output = command.args(["--url", &url]).args(arguments.words()).output().expect("the program");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() { Ok(text) } else { Err(errors(&output)) }
}

fn client_of(server: &Server) -> Client {
    Client::new(server.address().to_string()).expect("an address")
}

/// Adds up the samples of a metric that have this label.
fn sum_of(metrics: &str, name: &str, label: &str) -> f64 {
    let samples = metrics.lines().filter(|it| it.starts_with(name) && it.contains(label));
    samples.filter_map(|it| it.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

/// The servers `n0` to `n2` found the cluster. Those from `second_site` on are at the second site.
struct Cluster {
    /// These stop before their directories are removed.
    running: BTreeMap<usize, Server>,
    scratch: TempDir,
    ports: Vec<u16>,
    second_site: usize,
}

impl Cluster {
    const PARTITIONS: u32 = 2;

    fn new(second_site: usize) -> Self {
        let scratch = tempfile::tempdir().expect("a directory");
        let ports = Vec::from_iter((0..7).map(|_| free_port()));
        let mut cluster = Self { scratch, ports, second_site, running: BTreeMap::new() };
        (0..3).for_each(|node| cluster.start(node));
        cluster
    }

    fn start(&mut self, node: usize) {
        self.running.insert(node, self.builder(node).start().expect("started"));
    }

    fn builder(&self, node: usize) -> Builder {
        let peers = [0, 1, 2, node].map(|it| (format!("n{it}"), format!("127.0.0.1:{}", self.ports[it])));
        let cluster = json!({"node": format!("n{node}"), "peers": BTreeMap::from(peers), "second_site": node >= self.second_site});
        let config = json!({"server": {"cluster": cluster}, "pipelines": [{"name": "bank", "replicas": 3}]});
        let file = self.scratch.path().join(format!("n{node}.json"));
        fs::write(&file, config.to_string()).expect("written");
        let builder = Server::builder().config(file).data(self.scratch.path().join(format!("n{node}")));
        with_bank(builder, Self::PARTITIONS)
    }

    fn stop(&mut self, node: usize) {
        drop(self.running.remove(&node).expect("it runs").stop(Duration::from_secs(1)));
        self.wait_for_port(node);
    }

    /// A server's threads release its port a moment after it has stopped.
    fn wait_for_port(&self, node: usize) {
        let address = ("127.0.0.1", self.ports[node]);
        until("the port is free", || TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok());
    }

    fn client(&self, node: usize) -> Client {
        client_of(&self.running[&node])
    }

    fn run(&self, node: usize, arguments: impl Words) -> String {
        eventually(|| run(&self.running[&node], arguments))
    }

    fn has(&self, node: usize, pipeline: &str) -> bool {
        self.scratch.path().join(format!("n{node}/{pipeline}")).exists()
    }

    /// Returns each pipeline's voters, as one server sees them.
    fn voters(&self, node: usize) -> BTreeMap<String, Vec<String>> {
        let pipelines = self.client(node).cluster().expect("a cluster").pipelines;
        pipelines.into_iter().map(|it| (it.name, it.voters)).collect()
    }
}

#[test]
fn a_service_with_partitions_is_one_service_on_one_server() {
    within("partitions on one server", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let (secret, token) = Token::generate("teller", Role::Admin).expect("a token");
        let secret = secret.as_str();
        let builder = || Server::builder().data(scratch.path()).scoped_token(token.clone(), ["bank"]);
        let server = with_bank(builder(), 4).start().expect("started");
        let client = Client::builder(server.address().to_string()).token(secret).build().expect("built");
        let bank = client.service("bank");
        assert_eq!(bank.partitions().expect("listed"), ["bank-0", "bank-1", "bank-2", "bank-3"]);

        let mut ids = BTreeSet::new();
        for number in 0..10 {
            let own = bank.partition(format!("a{number}")).expect("a partition");
            let retried = || bank.request().id(format!("{number}")).call::<u64>(&payment(number));
            let replies = [bank.call(&payment(number)), own.call(&payment(number)), retried(), retried()];
            ids.extend(replies.map(|it| it.expect("a reply").reply));
            assert_eq!(own.query::<i64>(&format!("a{number}")).expect("a balance").reply, 3);
        }
        assert_eq!(ids.len(), 30);
        wait_for_payments(&client, 30);
        let refused =
            (0..4).filter_map(|it| client.service(format!("bank-{it}")).call::<u64>(&payment(0)).err());
        assert_eq!(Vec::from_iter(refused.map(|it| it.code())), [Some(Code::InvalidInput); 3]);
        assert_eq!(bank.skip(0).expect_err("it names no partition").code(), Some(Code::Partitioned));
        let table = run(&server, &["--token", secret, "service", "snapshot", "bank"]).expect("taken");
        assert_eq!(table.matches("live").count(), 4, "{table}");
        let metrics = client.metrics().expect("metrics");
        assert!(sum_of(&metrics, "disruptor_service_partition_info", "service=\"bank\"") >= 4.0, "{metrics}");
        let refusal = run(&server, &["--token", secret, "service", "restart", "bank"]).expect_err("all run");
        assert!(refusal.contains("no partition has failed"), "{refusal}");
        server.stop(Duration::from_secs(5)).expect("stopped");

        for partitions in [3, 5] {
            let error = with_bank(builder(), partitions).start().expect_err("refused").to_string();
            assert!(error.contains("was created with 4 partitions"), "{error}");
        }
        let server = with_bank(builder(), 4).start().expect("started");
        wait_for_payments(
            &Client::builder(server.address().to_string()).token(secret).build().expect("built"),
            31,
        );
    });
}

#[test]
fn replicas_move_under_load_and_every_server_takes_every_request() {
    within("replicas move under load", || {
        let mut cluster = Cluster::new(6);
        let client = cluster.client(0);
        wait_for_payments(&client, 0);
        cluster.start(3);
        until("the new server forwards", || cluster.voters(3).len() == 2);
        let outsider = cluster.client(3);
        outsider.service("bank").call::<u64>(&payment(0)).expect("a reply");
        wait_for_payments(&outsider, 1);
        assert_eq!(outsider.pipelines().expect("listed").len(), 4);
        until("it keeps no outputs", || !cluster.has(3, "bank-0") && !cluster.has(3, "bank-0-outputs"));

        let has_moved = AtomicBool::new(false);
        let payments = thread::scope(|scope| {
            let load = scope.spawn(|| {
                let bank = outsider.service("bank");
                let numbers = (1..).take_while(|_| !has_moved.load(Ordering::Relaxed));
                numbers.fold(1, |count, number| {
                    let own = bank.partition(format!("a{}", number % 10)).expect("a partition");
                    own.call::<u64>(&payment(number)).expect("a reply");
                    thread::sleep(Duration::from_millis(100));
                    count + 1
                })
            });
            let refusal = run(&cluster.running[&0], "cluster leave").expect_err("it has replicas");
            assert!(refusal.contains("rebalance --without n0"), "{refusal}");
            // The command continues a move that an interrupted one has begun.
            eventually(|| client.rebalance(&["n0".to_owned()]).map_err(|it| it.to_string()));
            cluster.run(1, "cluster rebalance --without n0");
            has_moved.store(true, Ordering::Relaxed);
            load.join().expect("all calls are answered")
        });
        until("the old replicas are gone", || {
            ["bank-0", "bank-1", "bank-0-outputs", "bank-1-outputs"].iter().all(|name| !cluster.has(0, name))
        });
        until("the voters have changed", || cluster.voters(0).values().all(|it| *it == ["n1", "n2", "n3"]));
        wait_for_payments(&client, payments);
        let outputs = |node| {
            ["bank-0-outputs", "bank-1-outputs"].map(|it| cluster.run(node, &["event", "read", it, "--data"]))
        };
        assert_eq!(outputs(3).concat().lines().count() as u64, payments);
        assert_eq!(outputs(0), outputs(3));

        let backups = cluster.scratch.path().join("backups");
        cluster.run(0, &["backup", backups.to_str().expect("UTF-8")]);
        cluster.run(0, "cluster leave");
        let restored = cluster.scratch.path().join("restored");
        let [from, to] = [&backups, &restored].map(|it| it.to_str().expect("UTF-8"));
        let mut restore = Command::new(env!("CARGO_BIN_EXE_disruptor"));
        let output = restore.args(["restore", from, "--data", to, "--local"]).output().expect("the program");
        assert!(output.status.success(), "{}", errors(&output));
        let single =
            with_bank(Server::builder().data(&restored), Cluster::PARTITIONS).start().expect("started");
        wait_for_payments(&client_of(&single), payments);
    });
}

#[test]
fn streams_spread_and_route_to_each_other() {
    within("streams spread", || {
        let mut cluster = Cluster::new(6);
        wait_for_payments(&cluster.client(0), 0);
        (3..6).for_each(|node| cluster.start(node));
        until("all servers vote", || {
            cluster.client(0).rebalance_plan(&["n3".into(), "n4".into(), "n5".into()]).is_ok()
        });
        let create = |definition: Value| {
            let file = cluster.scratch.path().join("definition.json");
            fs::write(&file, definition.to_string()).expect("written");
            run(&cluster.running[&0], &["pipeline", "create", "--file", file.to_str().expect("UTF-8")])
        };
        let copy_to = |name: &str, to: &str| json!({"name": name, "replicas": 3, "stages": {"copy": {"route": {"to": to}}}});
        eventually(|| create(copy_to("source", "target")));
        assert!(!cluster.has(0, "source"));
        assert!(create(copy_to("target", "source")).expect_err("a cycle").contains("cycle"));
        eventually(|| create(json!({"name": "target", "replicas": 3})));
        cluster.run(0, "event publish source 7 --id 1");
        cluster.run(2, "cluster rebalance");
        until("the event arrives", || {
            (0..6).all(|node| cluster.run(node, "event read target --data") == "7\n")
        });
        let replicas =
            |node| ["bank-0", "bank-1", "source", "target"].iter().filter(|it| cluster.has(node, it)).count();
        until("each server has two replicas", || (0..6).all(|node| replicas(node) == 2));
        let members = cluster.client(4).cluster().expect("a cluster").members;
        assert!(members.iter().all(|it| it.leads.len() <= 1), "{members:?}");

        let outsider = (0..6).find(|node| !cluster.has(*node, "source")).expect("three have none");
        cluster.run(outsider, "pipeline delete source --yes");
        until("it is deleted", || (0..6).all(|node| !cluster.has(node, "source")));
    });
}

#[test]
fn the_second_site_takes_over_and_the_first_returns_as_its_standby() {
    within("the second site takes over", || {
        let mut cluster = Cluster::new(3);
        let first_site = cluster.client(0);
        wait_for_payments(&first_site, 0);
        (3..5).for_each(|node| cluster.start(node));
        (0..10).for_each(|number| {
            first_site.service("bank").call::<u64>(&payment(number)).expect("a reply");
        });
        wait_for_payments(&first_site, 10);
        let is_standby = |client: &Client, name: &str| {
            client.cluster().is_ok_and(|it| it.members.iter().any(|it| it.name == name && it.remote_standby))
        };
        until("they are remote standbys", || is_standby(&first_site, "n3") && is_standby(&first_site, "n4"));
        let stale = ["service", "query", "bank", "\"bank\"", "--key", "bank", "--stale"];
        until("they have copied all", || (3..5).all(|node| cluster.run(node, &stale).contains("-10")));
        assert!(cluster.voters(0).values().all(|it| *it == ["n0", "n1", "n2"]));
        cluster.run(3, "check");
        let refusal = run(&cluster.running[&3], "cluster promote bank-0").expect_err("it has no vote");
        assert!(refusal.contains("remote standby"), "{refusal}");

        let lag = |client: Client| {
            sum_of(&client.metrics().expect("metrics"), "disruptor_replication_lag_seconds", "\"bank-0\"")
        };
        assert!(lag(cluster.client(3)) < 30.0);

        (0..3).for_each(|node| cluster.stop(node));
        until("the lag is measured", || lag(cluster.client(3)) >= 30.0);
        until("the lag is reported", || cluster.run(3, "alerts").contains("`n3` is more than 30 s behind"));
        assert!(cluster.run(3, &stale).contains("-10"));
        cluster.run(3, "cluster recover --lost n0,n1,n2 --yes");
        until("the second site votes", || cluster.voters(4).values().all(|it| *it == ["n3", "n4"]));
        cluster.client(4).service("bank").call::<u64>(&payment(0)).expect("a reply");
        wait_for_payments(&cluster.client(3), 11);

        (3..5).for_each(|node| cluster.stop(node));
        (0..3).for_each(|node| cluster.start(node));
        until("the first site waits", || {
            (0..3).all(|node| format!("{:?}", cluster.client(node).cluster()).contains("may have taken over"))
        });
        (3..5).for_each(|node| cluster.start(node));
        until("it returns as a standby", || is_standby(&cluster.client(3), "n0"));
        until("it copies the new history", || cluster.run(0, &stale).contains("-11"));
        assert!(cluster.voters(3).values().all(|it| *it == ["n3", "n4"]));
    });
}

#[test]
fn a_server_keeps_its_site_and_what_never_crossed_the_link_is_moved_aside() {
    within("a server keeps its site", || {
        let mut cluster = Cluster::new(3);
        wait_for_payments(&cluster.client(0), 0);
        let file = cluster.scratch.path().join("early.json");
        fs::write(&file, r#"{"name": "early", "consistency": "async"}"#).expect("written");
        cluster.run(0, &["pipeline", "create", "--file", file.to_str().expect("UTF-8")]);
        until("a standby is missed", || cluster.run(1, "alerts").contains("has no remote standby"));
        cluster.start(3);
        until("it has joined", || !cluster.run(1, "alerts").contains("has no remote standby"));
        let stale = ["service", "query", "bank", "--name", "total", "null", "--stale"];
        cluster.run(3, &stale);
        cluster.run(3, "check");
        drop(cluster.running.remove(&3));
        cluster.wait_for_port(3);
        cluster.run(0, "pipeline create late");
        until("the first site has it", || (0..3).all(|node| cluster.has(node, "late")));
        (0..3).for_each(|node| cluster.stop(node));

        for (node, second_site, fix) in [(3, 6, "with `--second-site`"), (0, 0, "without `--second-site`")] {
            cluster.second_site = second_site;
            let refusal = cluster.builder(node).start().expect_err("its site has changed").to_string();
            assert!(refusal.contains(fix), "{refusal}");
        }
        cluster.second_site = 3;
        cluster.start(3);
        cluster.run(3, "cluster recover --lost n0,n1,n2 --yes");
        (0..3).for_each(|node| cluster.start(node));
        until("it is moved aside", || (0..3).all(|node| !cluster.has(node, "late")));
        until("that is reported", || cluster.run(0, "alerts").contains("late.aside"));
        assert!(!cluster.voters(3).contains_key("late"));
    });
}

#[test]
fn a_pipeline_whose_servers_are_all_lost_is_shown_as_unavailable() {
    within("a pipeline loses its servers", || {
        let mut cluster = Cluster::new(7);
        wait_for_payments(&cluster.client(0), 0);
        (3..7).for_each(|node| cluster.start(node));
        let new = ["n3", "n4", "n5", "n6"].map(str::to_owned);
        until("all servers vote", || cluster.client(6).rebalance_plan(&new).is_ok());
        (0..3).for_each(|node| cluster.stop(node));

        until("it is unavailable", || cluster.run(6, "pipeline list").matches("unavailable").count() == 4);
        let alerts = cluster.run(6, "alerts");
        assert!(alerts.lines().any(|it| it.starts_with("critical") && it.contains("bank-1")), "{alerts}");
        let metrics = cluster.client(6).metrics().expect("metrics");
        assert!(sum_of(&metrics, "disruptor_alerts{", "level=\"critical\"") >= 2.0, "{metrics}");
        let rebalance = |without: &[String]| cluster.client(6).rebalance(without).expect_err("refused");
        let refusal = format!("{:?}", rebalance(&["n0".to_owned()]));
        assert!(refusal.contains("cluster remove n0"), "{refusal}");
        ["n0", "n1", "n2"].iter().for_each(|name| drop(cluster.run(6, &["cluster", "remove", name])));
        until("nothing can move", || rebalance(&[]).to_string().contains("none of its servers responds"));
    });
}
