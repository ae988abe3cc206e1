//! The clients. Each sends one request after the other to any member, and tells the model what it learns.

mod calls;
mod group;
mod input;
mod publish;
mod read;
mod retry;
mod session;
mod slow;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use serde_json::Value;

use super::Cluster;
use super::finding::check;
use super::http::{Request, Response};
use super::model::{Kind, Sent};
use super::server::Server;
use super::service::Service;
use crate::tracer::tasks::{self, now, sleep, timeout, up_to};

/// A longer text isn't an event's name. Its beginning and its checksum are.
const MAX_NAME_BYTES: usize = 80;

/// For how long a client repeats a request.
const RETRY_TIME: Duration = Duration::from_secs(5);
const MAX_RETRY_PAUSE: Duration = Duration::from_millis(400);

/// Readers and the group's worker are needed even if only `burst` publishes.
const DEFAULT_PACE: Duration = Duration::from_millis(500);

/// So long after a step, clients are at half their pace.
const BUSY_TIME: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct State {
    /// Set while the cluster settles. Clients then publish nothing new.
    pub(super) is_resting: Cell<bool>,
    pub(super) has_true_clocks: Cell<bool>,
    /// Whether `orders` may have a consumer group, which holds up its retention.
    pub(super) has_had_group: Cell<bool>,
    /// False once an operator has removed events, which the archive keeps.
    pub(super) has_exact_archive: Cell<bool>,
    stirred_at: Cell<Duration>,
    numbers: Cell<u64>,
    /// The events in the input's present file.
    input_lines: RefCell<Vec<String>>,
    answered: RefCell<Vec<Rc<retry::Answered>>>,
}

impl State {
    pub(super) fn new() -> Self {
        Self {
            is_resting: Cell::new(true),
            has_true_clocks: Cell::new(true),
            has_exact_archive: Cell::new(true),
            ..Self::default()
        }
    }
}

pub(super) fn name_of(data: &Value) -> String {
    let text = data.to_string();
    if text.len() <= MAX_NAME_BYTES {
        return text;
    }
    let start: String = text.chars().take(MAX_NAME_BYTES / 4).collect();
    format!("{start}…{:08x}", crc32c::crc32c(text.as_bytes()))
}

/// A response that the model may rely on.
struct Acknowledged {
    server: &'static Server,
    response: Response,
    /// The pipeline's known end when the request was first sent.
    earlier_end: u64,
}

impl Cluster {
    pub(super) fn start_load(&'static self) {
        let slow_pace = self.setup.pace.map_or(DEFAULT_PACE, |pace| (pace * 3).max(DEFAULT_PACE / 2));
        self.repeat(slow_pace, async || self.read_some().await);
        tasks::spawn(self.work_for_group(slow_pace));
        if self.new_build().is_some() {
            self.repeat(slow_pace, async || self.note(self.check_service_works(self.any_member()).await));
        }
        let Some(pace) = self.setup.pace else { return };
        for _ in 0..2 {
            self.repeat(pace * 2, async || match self.draw_old_request() {
                Some(request) => self.retry_old(&request).await,
                None => _ = self.write(None, self.setup.padding).await,
            });
            if self.setup.conditions {
                let mut last = None;
                self.repeat(pace * 2, async move || last = self.append_conditionally(last).await);
            }
        }
        if self.setup.input {
            self.repeat(pace * 2, async || self.append_to_input());
        }
        if let Some(service) = &self.service {
            self.repeat(pace * 2, async || self.query(service.draw()).await);
            if service.new_build.is_some() {
                self.repeat(pace, async || {
                    let Some(template) = service.draw_new_template() else { return };
                    _ = self.call_new(service, template, None).await;
                });
            }
            if self.setup.connect {
                tasks::spawn(self.hold_session(service, pace * 2));
            }
        }
    }

    fn repeat(&'static self, pace: Duration, mut job: impl AsyncFnMut() + 'static) {
        tasks::spawn(async move {
            loop {
                self.pause(pace).await;
                tasks::until(|| !self.load.is_resting.get()).await;
                job().await;
            }
        });
    }

    /// Pauses grow with the time since the last step. So requests crowd around the faults, a long wait costs
    /// little, and pipelines go idle in it.
    async fn pause(&self, pace: Duration) {
        let stirred_at = self.load.stirred_at.get();
        let slowdown = 1.0 + (now() - stirred_at).div_duration_f64(BUSY_TIME).powi(2);
        let is_stirred = || self.load.stirred_at.get() != stirred_at;
        if timeout(up_to(pace * 2).mul_f64(slowdown), tasks::until(is_stirred)).await.is_some() {
            sleep(up_to(pace * 2)).await;
        }
    }

    /// Brings the clients back to their pace.
    pub(super) fn stir(&self) {
        self.load.stirred_at.set(now());
        tasks::announce();
    }

    /// Returns a number that nothing else in the run has.
    pub(super) fn next_number(&self) -> u64 {
        self.load.numbers.update(|number| number + 1);
        self.load.numbers.get()
    }

    fn note_sent(&self, name: &str) {
        self.model_mut().sent.insert(name.to_owned(), Sent { time: now(), is_retried: false });
    }

    /// Publishes to `orders` or calls the service, through this server or any. Returns the last response.
    pub(super) async fn write(&self, server: Option<&'static Server>, padding: u32) -> Result<(), String> {
        match &self.service {
            Some(service) if fastrand::u8(..3) > 0 => self.call(service.draw(), server).await,
            _ => self.publish(server, padding).await,
        }
    }

    /// Writes once to each pipeline that clients use.
    pub(super) async fn probe(&self, server: Option<&'static Server>) -> Result<(), String> {
        for service in self.service.iter().flat_map(Service::and_partner) {
            self.call(service, server).await?;
        }
        self.publish(server, 0).await
    }

    /// Writes to each pipeline through this server, and repeats that while a failover may be under way. A
    /// failure is no finding, because other faults may prevent the write.
    pub(super) async fn wait_for_write(&self, server: &'static Server) {
        let deadline = now() + RETRY_TIME;
        while self.probe(Some(server)).await.is_err() && now() < deadline {
            sleep(MAX_RETRY_PAUSE).await;
        }
    }

    pub(super) async fn burst(&self, requests: u32, padding: u32) {
        for done in 0..requests {
            if let Err(response) = self.write(None, padding).await {
                return self.tell(&format!("  it ends after {done} requests, with {response}"));
            }
        }
    }

    /// Repeats a request that carries the events `names`, until it is acknowledged or refused for good.
    /// Returns `Ok(None)` for an acknowledgement that proves nothing.
    async fn send_until_answered(
        &self,
        pipeline: &str,
        only_server: Option<&'static Server>,
        request: &Request<'_>,
        names: &[String],
    ) -> Result<Option<Acknowledged>, Response> {
        let era = self.model().era;
        let deadline = now() + RETRY_TIME;
        let was_trusted = self.model().trusts(pipeline, era);
        let earlier_end = self.model().logs[pipeline].end();
        let mut is_local = false;
        let is_call = self.model().logs[pipeline].kind == Kind::Calls;
        loop {
            let server = only_server.unwrap_or_else(|| self.any_member());
            is_local |= server.is_apart.get() && self.model().streams().iter().any(|it| it == pipeline);
            let response = self.request(server, request).await;
            if response.is_ok() {
                let counts = was_trusted && !is_local && self.model().trusts(pipeline, era);
                return Ok(counts.then_some(Acknowledged { server, response, earlier_end }));
            }
            let is_trusted = was_trusted && self.model().trusts(pipeline, era);
            // The cluster stays whole during a move.
            if is_trusted && self.setup.replicas.is_some() && self.is_whole.get() {
                self.note(check!(response.status != 404, CommandFailed, "{server} responds with {response}"));
            }
            if is_call && is_trusted {
                let is_first_attempt = !self.model().sent[&names[0]].is_retried;
                self.note(self.note_refusal(&names[0], &response.json()["code"], is_first_attempt));
            }
            if (400..500).contains(&response.status) || now() > deadline || only_server.is_some() {
                return Err(response);
            }
            for name in names {
                self.model_mut().sent.get_mut(name).expect("it was sent").is_retried = true;
            }
            sleep(up_to(MAX_RETRY_PAUSE)).await;
        }
    }
}
