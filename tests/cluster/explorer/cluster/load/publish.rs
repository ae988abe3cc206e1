//! Publishes to `orders`: single events and batches, with and without keys and conditions.

use serde_json::{Value, json};

use super::{Acknowledged, name_of};
use crate::cluster::Cluster;
use crate::cluster::finding::{Checked, check, ensure};
use crate::cluster::http::{API, Request, Response};
use crate::cluster::model::{Existence, ORDERS, TARGETS};
use crate::cluster::server::Server;
use crate::scenario::{MAX_BATCH_EVENTS, MAX_PADDING_BYTES};

impl Cluster {
    fn new_event(&self, padding: u32) -> Value {
        let number = self.next_number();
        let mut event = json!({"n": number, "to": TARGETS[number as usize % 2]});
        if padding > 0 {
            event["x"] = "x".repeat(fastrand::usize(padding as usize / 2..=padding as usize)).into();
        }
        self.note_sent(&name_of(&event));
        event
    }

    pub(in crate::cluster) async fn publish(
        &self,
        server: Option<&'static Server>,
        padding: u32,
    ) -> Result<(), String> {
        let count = if i64::from(padding) > MAX_PADDING_BYTES {
            MAX_BATCH_EVENTS
        } else if fastrand::u8(..4) == 0 {
            fastrand::usize(2..=MAX_BATCH_EVENTS)
        } else {
            1
        };
        let events: Vec<_> = (0..count).map(|_| self.new_event(padding / count as u32)).collect();
        let query = if fastrand::bool() { format!("?key=k{}", fastrand::u8(..4)) } else { String::new() };
        self.send_events(server, &query, &events).await.map(drop).map_err(|response| response.to_string())
    }

    /// Appends after the key's event `last`. Returns the key's last event, as far as the response tells.
    pub(super) async fn append_conditionally(&self, last: Option<u64>) -> Option<u64> {
        let expect = last.map_or("none-retained".to_owned(), |last| last.to_string());
        match self.send_events(None, &format!("?key=guarded&expect={expect}"), &[self.new_event(0)]).await {
            Ok(sequence) => {
                let mut model = self.model_mut();
                let log = model.log(ORDERS);
                if last.is_some() || log.keeps_all() {
                    let checked = log.note_condition(last.map_or(-1, u64::cast_signed), sequence?);
                    self.note(checked);
                }
                sequence
            }
            Err(response) if response.status == 412 => response.json()["actual"].as_u64(),
            Err(_) => last,
        }
    }

    /// Returns the last event's sequence, if the model may rely on it.
    async fn send_events(
        &self,
        server: Option<&'static Server>,
        query: &str,
        events: &[Value],
    ) -> Result<Option<u64>, Response> {
        let names: Vec<_> = events.iter().map(name_of).collect();
        let key = format!("event-{}", events[0]["n"]);
        let body = json!(events).to_string();
        let request =
            Request { line: format!("POST {API}/{ORDERS}/events{query}"), key: Some(&key), body: &body };
        let Some(acknowledged) = self.send_until_answered(ORDERS, server, &request, &names).await? else {
            return Ok(None);
        };
        self.note(self.note_acknowledged(ORDERS, &acknowledged, &names[names.len() - 1]));
        self.keep_for_retry(ORDERS, &request, &names);
        let mut model = self.model_mut();
        for (event, name) in events.iter().zip(&names) {
            // After a failover, the events of one request needn't be adjacent.
            model.log(ORDERS).expect(name);
            let target = model.logs.get_mut(event["to"].as_str().expect("it has a target"));
            if let Some(target) = target.filter(|target| target.existence == Existence::Live) {
                target.expect(name);
            }
        }
        Ok(acknowledged.response.json()["sequence"].as_u64())
    }

    pub(super) fn note_acknowledged(
        &self,
        pipeline: &str,
        acknowledged: &Acknowledged,
        name: &str,
    ) -> Checked {
        let Acknowledged { server, response, earlier_end } = acknowledged;
        let sequence = response.json()["sequence"].as_u64();
        ensure!(sequence.is_some(), WrongReply, "{server} has acknowledged {name} with {response}");
        let sequence = sequence.unwrap_or_default();
        self.model_mut().observe(pipeline, sequence, name, &format!("an acknowledgement of {server}"))?;
        check!(sequence >= *earlier_end, Reordered, "{name} got {sequence}, after {earlier_end} events")
    }
}
