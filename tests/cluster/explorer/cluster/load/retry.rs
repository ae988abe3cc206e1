//! Sends requests again that were answered any number of faults ago.

use std::rc::Rc;

use crate::cluster::Cluster;
use crate::cluster::http::Request;

/// A request with an idempotency key.
pub(super) struct Answered {
    pipeline: String,
    line: String,
    key: Option<String>,
    body: String,
    /// The names of its events.
    names: Vec<String>,
    era: u64,
}

impl Cluster {
    pub(super) fn keep_for_retry(
        &self,
        pipeline: &str,
        request: &Request<'_>,
        names: &[String],
    ) -> Rc<Answered> {
        let answered = Rc::new(Answered {
            pipeline: pipeline.to_owned(),
            line: request.line.clone(),
            key: request.key.map(str::to_owned),
            body: request.body.to_owned(),
            names: names.to_vec(),
            era: self.model().era,
        });
        self.load.answered.borrow_mut().push(Rc::clone(&answered));
        answered
    }

    /// Now and then, returns an earlier request whose key the cluster must still know.
    pub(super) fn draw_old_request(&self) -> Option<Rc<Answered>> {
        let (model, answered) = (self.model(), self.load.answered.borrow());
        let request = fastrand::choice(answered.iter())?;
        let is_known =
            model.trusts(&request.pipeline, request.era) && model.logs[&request.pipeline].keeps_all();
        (is_known && fastrand::u8(..5) == 0).then(|| Rc::clone(request))
    }

    pub(super) async fn retry_old(&self, answered: &Answered) {
        // An operator may remove the events while the request is on its way.
        for name in &answered.names {
            self.model_mut().sent.get_mut(name).expect("it was sent").is_retried = true;
        }
        self.retry(answered).await;
    }

    /// The model finds out if the request gets another sequence or reply than at first.
    pub(super) async fn retry(&self, answered: &Answered) {
        let Answered { pipeline, line, key, body, names, .. } = answered;
        let request = Request { line: line.clone(), key: key.as_deref(), body };
        if let Ok(Some(mut acknowledged)) = self.send_until_answered(pipeline, None, &request, names).await {
            acknowledged.earlier_end = 0;
            self.note_answered(pipeline, &acknowledged, &names[names.len() - 1]);
        }
    }
}
