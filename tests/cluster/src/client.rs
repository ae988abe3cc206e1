//! Requests to the nodes over HTTP.

use std::time::Duration;

use serde_json::Value;
use ureq::http::Response;
use ureq::{Agent, Body};

use crate::ledger::NAME;
use crate::network::Host;
use crate::servers::Access;

pub(crate) struct Client {
    access: Access,
    agent: Agent,
}

impl Client {
    /// Returns a client with this timeout.
    pub(crate) fn new(access: &Access, patience: Duration) -> Self {
        let config = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None)
            .timeout_connect(Some(patience.min(Duration::from_secs(1))))
            .timeout_recv_response(Some(patience))
            .timeout_send_body(Some(patience))
            .timeout_per_read(Some(patience))
            .build();
        Self { access: access.clone(), agent: config.new_agent() }
    }

    fn url(&self, node: usize, path: &str) -> String {
        format!("http://{}{path}", self.access.nodes[node])
    }

    pub(crate) fn get(&self, node: usize, path: &str) -> Result<Response<Body>, ureq::Error> {
        self.agent.get(self.url(node, path)).header("authorization", self.authorization()).call()
    }

    fn authorization(&self) -> String {
        format!("Bearer {}", self.access.token)
    }

    pub(crate) fn post(
        &self,
        node: usize,
        path: &str,
        key: Option<&str>,
        body: &str,
    ) -> Result<Response<Body>, ureq::Error> {
        let mut request = self.agent.post(self.url(node, path)).header("authorization", self.authorization());
        if let Some(key) = key {
            request = request.header("idempotency-key", key);
        }
        request.content_type("application/json").send(body)
    }

    /// Returns a node's view of the ledger's replicas.
    pub(crate) fn replica(&self, node: usize) -> Option<Value> {
        let text = self.get(node, "/api/v1/cluster").ok()?.body_mut().read_to_string().ok()?;
        let cluster: Value = serde_json::from_str(&text).ok()?;
        cluster["pipelines"].as_array()?.iter().find(|it| it["name"] == NAME).cloned()
    }

    /// Returns the node that leads the ledger, according to the given node.
    pub(crate) fn leader(&self, node: usize) -> Option<usize> {
        let replica = self.replica(node)?;
        Host::NODES.iter().position(|host| replica["leader"] == host.to_string())
    }
}
