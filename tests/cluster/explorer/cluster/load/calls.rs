//! Calls and queries a service over HTTP.

use std::slice;

use super::Acknowledged;
use crate::cluster::Cluster;
use crate::cluster::builds::NewCall;
use crate::cluster::finding::{Checked, ensure};
use crate::cluster::http::{API, Request};
use crate::cluster::server::Server;
use crate::cluster::service::{Query, Service, fill};

impl Cluster {
    pub(in crate::cluster) async fn call(
        &self,
        service: &Service,
        server: Option<&'static Server>,
    ) -> Result<(), String> {
        let number = self.next_number();
        let later_call = service.draw_later_call(&self.model().logs[&service.logs[0]]);
        let body = later_call.unwrap_or_else(|| service.draw_call(number));
        self.call_with_key(service, format!("call-{number}"), &body, server).await
    }

    /// Sends a call whose JSON is followed by spaces.
    pub(in crate::cluster) async fn call_padded(
        &self,
        service: &Service,
        padding: u32,
    ) -> Result<(), String> {
        let number = self.next_number();
        let body = service.draw_call(number) + &" ".repeat(padding as usize);
        self.call_with_key(service, format!("call-{number}"), &body, None).await
    }

    /// Sends a call that only the service's new build knows.
    pub(in crate::cluster) async fn call_new(
        &self,
        service: &Service,
        template: &str,
        server: Option<&'static Server>,
    ) -> Result<(), String> {
        let number = self.next_number();
        let (key, body) = (format!("new-call-{number}"), fill(template, number));
        self.model_mut().new_calls.insert(key.clone(), NewCall::new(&body));
        self.call_with_key(service, key, &body, server).await
    }

    /// Now and then, it repeats the call although it was answered.
    async fn call_with_key(
        &self,
        service: &Service,
        key: String,
        body: &str,
        server: Option<&'static Server>,
    ) -> Result<(), String> {
        let request = Request { line: format!("POST {API}/{}/call", service.name), key: Some(&key), body };
        self.note_sent(&key);
        let names = slice::from_ref(&key);
        let log = service.log_of_call(body);
        let sent = self.send_until_answered(log, server, &request, names).await;
        if let Some(acknowledged) = sent.map_err(|response| response.to_string())? {
            self.note_answered(log, &acknowledged, &key);
            let answered = self.keep_for_retry(log, &request, names);
            if server.is_none() && fastrand::u8(..5) == 0 {
                self.retry(&answered).await;
            }
        }
        Ok(())
    }

    /// Notes the sequence of a request's last event, `name`, and the reply if the request is a call.
    pub(super) fn note_answered(&self, pipeline: &str, acknowledged: &Acknowledged, name: &str) {
        self.note(self.note_acknowledged(pipeline, acknowledged, name));
        self.note(self.check_logged_call(name, None));
        let response = acknowledged.response.json();
        let (Some(sequence), Some(reply)) = (response["sequence"].as_u64(), response.get("reply")) else {
            return;
        };
        let checked = self.model_mut().log(pipeline).note_reply(sequence, reply.to_string());
        self.note(checked);
    }

    pub(super) async fn query(&self, service: &Service) {
        // A server that is cut off holds up its query, and so must not hold up the others.
        futures_util::future::join_all(self.members().into_iter().map(async |server| {
            let Some(query) = fastrand::choice(&service.queries) else { return };
            self.note(self.query_one(service, query, server).await);
        }))
        .await;
    }

    pub(in crate::cluster) async fn query_one(
        &self,
        service: &Service,
        query: &Query,
        server: &Server,
    ) -> Checked {
        let is_linearizable = self.is_replicated.get() && fastrand::u8(..4) > 0;
        let name = query.name.as_ref().map(|name| format!("/{name}")).unwrap_or_default();
        let parameter = if is_linearizable { "?timeout=0.3" } else { "?stale=true" };
        let key = query.key.as_ref().map(|key| format!("&key={key}")).unwrap_or_default();
        let log = service.log_of_key(query.key.as_deref());
        let era = self.model().era;
        let trusted_reads = self.model().logs[log].trusts_reads;
        // A standby that has read an event may not have applied it, so only answered calls count.
        let answered = self.model().logs[log].replies.keys().next_back().copied();
        if !self.model().trusts(log, era) || !server.is_up() {
            return Ok(());
        }
        let response = self
            .ask(server, format!("POST {API}/{}/query{name}{parameter}{key}", service.name), &query.body)
            .await;
        let is_refused = [400, 404].contains(&response.status) && self.is_whole.get();
        ensure!(!is_refused, CommandFailed, "{server} refuses the query `{name}{}`: {response}", query.body);
        let mut model = self.model_mut();
        if !response.is_ok() || !model.trusts(log, era) {
            return Ok(());
        }
        let answer = response.json();
        let answered = answered.map_or(-1, u64::cast_signed);
        let seen = answer["sequence"].as_i64().unwrap_or(-1);
        ensure!(
            seen >= answered || !is_linearizable,
            StaleRead,
            "{server} has seen {seen}, after call {answered}"
        );
        if server.is_apart.get() || !trusted_reads {
            return Ok(());
        }
        model.log(log).note_answer(seen, &(name + &query.body), answer["reply"].to_string())
    }
}
