//! The pipelines that all nodes of a cluster have, in a key-value bucket of JetStream.

use std::collections::BTreeMap;
use std::time::Duration;

use async_nats::jetstream::context::CreateKeyValueErrorKind;
use async_nats::jetstream::kv::{Config, CreateErrorKind, Operation, Store};
use futures_util::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};

use crate::provision::log_name;
use crate::{Cluster, Error};

/// What all nodes know about a pipeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declaration {
    /// Tells the pipeline from a former one with the same name.
    pub id: u64,
    /// The definition, which this crate doesn't read.
    pub definition: String,
}

impl Cluster {
    /// Declares a pipeline for all nodes. Returns the declaration that holds, which may be an earlier one.
    ///
    /// # Errors
    /// Returns [`Error::Nats`] if JetStream doesn't answer.
    pub fn declare(&self, name: &str, definition: &str) -> Result<Declaration, Error> {
        let new = Declaration { id: fastrand::u64(1..), definition: definition.to_owned() };
        self.runtime().block_on(async {
            let store = self.declared().await?;
            match store.create(name, encode(&new)).await {
                Ok(_) => {
                    self.announce().await;
                    Ok(new)
                }
                Err(error) if error.kind() == CreateErrorKind::AlreadyExists => {
                    let known = self.find(&store, name).await?;
                    known.ok_or_else(|| {
                        Error::nats("declare the pipeline", "another node has just deleted it")
                    })
                }
                Err(error) => Err(Error::nats("declare the pipeline", error)),
            }
        })
    }

    /// Gives a pipeline that is declared another definition.
    ///
    /// # Errors
    /// Returns [`Error::Nats`] if JetStream doesn't answer, or there is no such pipeline.
    pub fn declare_again(&self, name: &str, definition: &str) -> Result<Declaration, Error> {
        self.runtime().block_on(async {
            let store = self.declared().await?;
            let known = self.find(&store, name).await?;
            let id = known.ok_or_else(|| Error::nats("change the pipeline", "it isn't declared"))?.id;
            let new = Declaration { id, definition: definition.to_owned() };
            store.put(name, encode(&new)).await.map_err(|error| Error::nats("change the pipeline", error))?;
            self.announce().await;
            Ok(new)
        })
    }

    /// Deletes a pipeline on all nodes, with its log. Returns false if there is none.
    ///
    /// # Errors
    /// Returns [`Error::Nats`] if JetStream doesn't answer.
    pub fn withdraw(&self, name: &str) -> Result<bool, Error> {
        self.runtime().block_on(async {
            let store = self.declared().await?;
            let Some(known) = self.find(&store, name).await? else { return Ok(false) };
            store.delete(name).await.map_err(|error| Error::nats("delete the pipeline", error))?;
            self.announce().await;
            // If this fails, the log only takes room.
            let _ = self.context().delete_stream(log_name(self.settings(), name, known.id)).await;
            Ok(true)
        })
    }

    /// Returns all declared pipelines.
    ///
    /// # Errors
    /// Returns [`Error::Nats`] if JetStream doesn't answer.
    pub fn declarations(&self) -> Result<BTreeMap<String, Declaration>, Error> {
        self.runtime().block_on(async {
            let failed = |error: &dyn std::fmt::Display| Error::nats("read the declared pipelines", error);
            let store = self.declared().await?;
            let names: Vec<String> = store
                .keys()
                .await
                .map_err(|error| failed(&error))?
                .try_collect()
                .await
                .map_err(|error| failed(&error))?;
            let mut declarations = BTreeMap::new();
            for name in names {
                if let Some(declaration) = self.find(&store, &name).await? {
                    declarations.insert(name, declaration);
                }
            }
            Ok(declarations)
        })
    }

    /// Whether a pipeline was declared and then deleted. A cluster that has lost its data knows nothing of
    /// it, and then this is false.
    ///
    /// # Errors
    /// Returns [`Error::Nats`] if JetStream doesn't answer.
    pub fn is_withdrawn(&self, name: &str) -> Result<bool, Error> {
        self.runtime().block_on(async {
            let entry = self.declared().await?.entry(name).await;
            let entry = entry.map_err(|error| Error::nats("read a declared pipeline", error))?;
            Ok(entry.is_some_and(|entry| entry.operation != Operation::Put))
        })
    }

    /// Waits until a node has changed the declared pipelines, for at most `limit`. Returns whether one has.
    pub fn wait_for_declarations(&self, limit: Duration) -> bool {
        self.runtime().block_on(async {
            let Ok(mut changes) = self.client().subscribe(self.changes()).await else {
                tokio::time::sleep(limit).await;
                return false;
            };
            tokio::time::timeout(limit, changes.next()).await.is_ok()
        })
    }

    fn changes(&self) -> String {
        format!("disruptor.{}.declared", self.settings().cluster)
    }

    async fn announce(&self) {
        // The others look regularly, too.
        let _ = self.client().publish(self.changes(), Default::default()).await;
    }

    async fn find(&self, store: &Store, name: &str) -> Result<Option<Declaration>, Error> {
        let value = store.get(name).await.map_err(|error| Error::nats("read a declared pipeline", error))?;
        let read = |value: bytes::Bytes| {
            serde_json::from_slice(&value).map_err(|error| Error::nats("read a declared pipeline", error))
        };
        value.map(read).transpose()
    }

    async fn declared(&self) -> Result<Store, Error> {
        let bucket = format!("disruptor-{}", self.settings().cluster);
        if let Ok(store) = self.context().get_key_value(&bucket).await {
            return Ok(store);
        }
        let config = Config {
            bucket: bucket.clone(),
            description: "the replicated pipelines of a disruptor cluster".to_owned(),
            history: 1,
            num_replicas: self.replicas(),
            ..Config::default()
        };
        match self.context().create_key_value(config).await {
            Ok(store) => Ok(store),
            // Another node was quicker.
            Err(error) if error.kind() != CreateKeyValueErrorKind::InvalidStoreName => {
                let again = self.context().get_key_value(&bucket).await;
                again.map_err(|_| Error::nats("create the list of pipelines", error))
            }
            Err(error) => Err(Error::nats("create the list of pipelines", error)),
        }
    }
}

fn encode(declaration: &Declaration) -> bytes::Bytes {
    serde_json::to_vec(declaration).expect("it has only texts as keys").into()
}
