//! Each partition of a service is a service of its own, named `NAME-INDEX`. Their number never changes.

use std::sync::Arc;

use disruptor_api::{Definition, Problem};
use disruptor_service::{MAX_PARTITIONS, Partition};

use super::{OUTPUTS_SUFFIX, ServiceHost, Services, is_log};

/// The partitions of one service, in order. There is at least one.
pub(crate) type Partitions = [Arc<ServiceHost>];

impl Services {
    /// Returns `None` unless the program has a service with this name, and that has partitions.
    pub(crate) fn partitions(&self, service: &str) -> Option<&Partitions> {
        self.partitioned.get(service).map(Vec::as_slice)
    }

    /// If `name` is that of a whole service or its outputs, returns the same pipeline of each partition.
    pub(crate) fn pipelines_of(&self, name: &str) -> Vec<String> {
        let service = name.strip_suffix(OUTPUTS_SUFFIX).unwrap_or(name);
        let partitions = self.partitions(service).unwrap_or_default();
        partitions.iter().map(|host| name.replacen(service, &host.name, 1)).collect()
    }

    /// Returns the name of the service of which `name` is a partition, or else `name` itself.
    pub(crate) fn whole<'a>(&'a self, name: &'a str) -> &'a str {
        self.get(name).map_or(name, |host| &host.service)
    }
}

impl ServiceHost {
    /// Fails if the service was created with another number of partitions. Keys would then go to logs that
    /// lack their state. `stored` returns the definition that a pipeline has on the disk or in the cluster.
    pub(crate) fn check_partitions(
        &self,
        stored: impl Fn(&str) -> Option<Definition>,
    ) -> Result<(), Problem> {
        let service = &self.service;
        let log = |name: &str| stored(name).filter(is_log);
        let counts = Partition::all(MAX_PARTITIONS).filter_map(|it| log(&it.name(service))?.partitions);
        let mut created = log(service).map(|_| None).into_iter().chain(counts.map(Some));
        let own = self.partition.map(|it| it.count);
        let Some(created) = created.find(|count| *count != own) else { return Ok(()) };
        let describe = |count: Option<u32>| match count {
            Some(count) => format!("{count} partitions"),
            None => "no partitions".to_owned(),
        };
        let text = format!(
            "the service `{service}` was created with {}, but this program gives it {}",
            describe(created),
            describe(own)
        );
        let fix = created.map_or_else(
            || "remove `partition` and `partitions`".to_owned(),
            |it| format!("call `partitions({it})`"),
        );
        Err(Problem::new(text).help(format!("{fix}, or run it as a new service under another name")))
    }
}
