//! Requests from one node to another, through the NATS servers.

use std::sync::Arc;
use std::time::Duration;

use async_nats::{Request, RequestErrorKind};
use futures_util::StreamExt;

use super::Nats;
use crate::Error;

impl Nats {
    /// Responds to the requests for this node in the background. Each call of `respond` may block.
    pub(crate) fn serve(
        &self,
        respond: impl Fn(&[u8]) -> Vec<u8> + Send + Sync + 'static,
    ) -> Result<(), Error> {
        let client = self.client().clone();
        let respond = Arc::new(respond);
        let subject = self.request_subject(&self.settings().node);
        let subscribed = self.block_on(async || client.subscribe(subject).await);
        let mut requests = subscribed.map_err(|error| Error::nats("listen to other nodes", error))?;
        self.runtime().spawn(async move {
            while let Some(request) = requests.next().await {
                // `reply` is the subject on which the requesting node waits for the response.
                let Some(reply) = request.reply else { continue };
                let client = client.clone();
                let respond = Arc::clone(&respond);
                tokio::spawn(async move {
                    // If `respond` panics, no response is sent, and the requesting node times out.
                    if let Ok(response) = tokio::task::spawn_blocking(move || respond(&request.payload)).await
                    {
                        let _ = client.publish(reply, response.into()).await;
                    }
                });
            }
        });
        Ok(())
    }

    /// Sends a request to a node, and waits for the response. Returns `None` if that node doesn't listen.
    pub(crate) fn request(
        &self,
        node: &str,
        request: Vec<u8>,
        timeout: Duration,
    ) -> Result<Option<Vec<u8>>, Error> {
        let request = Request::new().payload(request.into()).timeout(None);
        // The NATS client's timeout is turned off above, because it doesn't cover the time spent waiting for
        // space in the client's send queue. This timeout covers that wait too.
        let response = self.block_on(async || {
            let sent = self.client().send_request(self.request_subject(node), request);
            tokio::time::timeout(timeout, sent).await
        });
        match response.map_err(|error| Error::nats("reach another node", error))? {
            Ok(response) => Ok(Some(response.payload.into())),
            Err(error) if error.kind() == RequestErrorKind::NoResponders => Ok(None),
            Err(error) => Err(Error::nats("reach another node", error)),
        }
    }

    pub(crate) fn max_request_bytes(&self) -> usize {
        self.client().max_payload()
    }

    fn request_subject(&self, node: &str) -> String {
        format!("disruptor.{}.{node}.node-request", self.settings().cluster)
    }
}
