//! Tests NATS in production-like setups, with authentication, TLS, limits and outages.

use std::fs;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nkeys::KeyPair;
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::within;

use crate::rig::{Nats, Node, eventually};

const JETSTREAM: &str = "jetstream { store_dir: store }";

const CREATE: &[&str] = &["pipeline", "create", "trades", "--consistency", "quorum"];

/// Saves a file as an editor on Windows would, and returns its path.
fn save(scratch: &TempDir, name: &str, text: &str) -> String {
    let path = scratch.path().join(name);
    fs::write(&path, format!("\u{feff}{}\r\n", text.trim().replace('\n', "\r\n"))).expect("written");
    path.display().to_string()
}

fn node(nats: &Nats, login: &str, mut keys: Value) -> Node {
    keys["nats"] = json!([nats.url().replace("//", &format!("//{login}"))]);
    Node::with("a", keys, json!([]))
}

/// Waits until the server reports a new pipeline as unavailable for this cause, and returns the error.
fn refusal(node: &Node, cause: &str) -> String {
    eventually(|| {
        let error = node.fail(CREATE, 3);
        if error.contains(cause) { Ok(error) } else { Err(error) }
    })
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn passwords_tokens_and_nkeys_log_in() {
    within("passwords, tokens and nkeys log in", || {
        let (scratch, key) = (tempfile::tempdir().expect("a directory"), KeyPair::new_user());
        let seed = save(&scratch, "seed", &key.seed().expect("a seed"));
        for (authorization, login, keys) in [
            (r#"user: me, password: "s3/c@r t""#.to_owned(), "me:s3/c%40r%20t@", json!({})),
            ("token: s3cret".to_owned(), "s3cret@", json!({})),
            ("token: s3cret".to_owned(), "", json!({"nats_token_file": save(&scratch, "token", "s3cret")})),
            (format!("users: [{{nkey: {}}}]", key.public_key()), "", json!({"nats_nkey_file": seed})),
        ] {
            let nats = Nats::with(&format!("{JETSTREAM}\nauthorization {{ {authorization} }}"));
            let node = node(&nats, login, keys);
            node.create("trades", "1");
            assert_eq!(node.data("trades"), ["1"]);
        }
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn a_credentials_file_logs_in_to_an_account_with_limits() {
    within("a credentials file logs in", || {
        let jwt = |issuer: &KeyPair, subject: &KeyPair, mut claims: Value| {
            claims["version"] = 2.into();
            let body = json!({"iss": issuer.public_key(), "sub": subject.public_key(), "nats": claims});
            let parts = [json!({"typ": "JWT", "alg": "ed25519-nkey"}), body];
            let text = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
            format!("{text}.{}", URL_SAFE_NO_PAD.encode(issuer.sign(text.as_bytes()).expect("signed")))
        };
        let (operator, user) = (KeyPair::new_operator(), KeyPair::new_user());
        let (system, account) = (KeyPair::new_account(), KeyPair::new_account());
        let limits = json!({
            "subs": -1, "data": -1, "payload": -1, "conn": -1, "streams": -1, "consumer": -1,
            "disk_storage": 5 << 19, "max_bytes_required": true,
        });
        let nats = Nats::with(&format!(
            "{JETSTREAM}\noperator: {:?}\nsystem_account: {}\nresolver: MEMORY\nresolver_preload: {}",
            jwt(&operator, &operator, json!({"type": "operator"})),
            system.public_key(),
            json!({
                system.public_key(): jwt(&operator, &system, json!({"type": "account"})),
                account.public_key(): jwt(&operator, &account, json!({"type": "account", "limits": limits})),
            }),
        ));
        let part =
            |title, text: String| format!("-----BEGIN {title}-----\n{text}\n------END {title}------\n\n");
        let claims = json!({"type": "user", "subs": -1, "data": -1, "payload": -1});
        let text = part("NATS USER JWT", jwt(&account, &user, claims))
            + &part("USER NKEY SEED", user.seed().expect("a seed"));
        let scratch = tempfile::tempdir().expect("a directory");
        let node = node(&nats, "", json!({"nats_credentials_file": save(&scratch, "creds", &text)}));
        node.create("first", "1");

        // There is no room for a second log. The cluster's pipeline list and the first pipeline's log have
        // already reserved 2 of the 2.5 MiB.
        let error = node.fail(CREATE, 1);
        assert!(error.contains("out of storage") && error.contains("`server.cluster.keep`"), "{error}");
        assert!(!node.path("trades").exists());
        // Until the server has read the whole list, it calls no pipeline unknown.
        let get = || node.command(&["pipeline", "get", "trades"]).output().expect("the program");
        testkit::until("the pipeline is unknown", || get().status.code() == Some(5));
        node.run(&["event", "publish", "orders", "2"]);
        assert!(node.fail(&["cluster", "replicate", "orders"], 1).contains("out of storage"));
        node.run(&["event", "publish", "orders", "3"]);
        node.run(&["pipeline", "delete", "first", "--yes"]);
        node.retry(CREATE);
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn tls_works_with_a_private_authority_and_a_client_certificate() {
    within("TLS works", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let mut authority = rcgen::CertificateParams::default();
        authority.distinguished_name.push(rcgen::DnType::CommonName, "authority");
        authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let [authority_key, key] = [0; 2].map(|_| rcgen::KeyPair::generate().expect("a key"));
        let authority = rcgen::CertifiedIssuer::self_signed(authority, authority_key).expect("signed");
        let leaf = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).expect("a name");
        let leaf = leaf.signed_by(&key, &authority).expect("signed");
        let (mut tls, mut keys) = (json!({"verify": true}), json!({}));
        for (theirs, ours, text) in [
            ("ca_file", "nats_ca_file", authority.pem()),
            ("cert_file", "nats_certificate_file", leaf.pem()),
            ("key_file", "nats_key_file", key.serialize_pem()),
        ] {
            fs::write(scratch.path().join(theirs), &text).expect("written");
            (tls[theirs], keys[ours]) =
                (json!(scratch.path().join(theirs)), save(&scratch, ours, &text).into());
        }
        let nats = Nats::with(&format!("{JETSTREAM}\ntls: {tls}"));
        let stranger = node(&nats, "", json!({}));
        refusal(&stranger, "`nats_ca_file`");
        node(&nats, "", keys).create("trades", "1");
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn errors_name_their_cause_and_no_secret() {
    within("errors name their cause", || {
        let users =
            r#"{user: me, password: s3cret}, {user: mute, password: s3cret, permissions: {publish: "x"}}"#;
        let nats = Nats::with(&format!("authorization {{ users: [{users}] }}"));
        for (login, cause) in [
            ("me:s3cre@", "authorization violation"),
            ("me:s3cret@", "JetStream is disabled"),
            ("mute:s3cret@", "Permissions Violation"),
        ] {
            let error = refusal(&node(&nats, login, json!({})), cause);
            assert!(!error.contains("s3cre"), "{error}");
        }
    });
}

#[test]
#[ignore = "needs nats-server: ci/nats sets NATS_SERVER"]
fn requests_during_an_outage_are_unavailable_and_have_no_effect() {
    within("requests during an outage", || {
        let mut nats = Nats::start();
        let a = Node::start("a", &nats);
        a.create("first", "1");
        nats.kill();
        refusal(&a, "Connection refused");
        a.fail(&["cluster", "replicate", "first", "--consistency", "async"], 3);
        a.fail(&["cluster", "replicate", "orders"], 3);
        a.fail(&["pipeline", "delete", "first", "--yes"], 3);
        a.run(&["event", "publish", "orders", "2"]);

        nats.resume();
        a.retry(&["pipeline", "create", "first", "--consistency", "quorum"]);
        a.wait_for_events("first", &["1"]);
        a.fail(&["pipeline", "get", "trades"], 5);
        assert_eq!(nats.logs().len(), 1);
    });
}
