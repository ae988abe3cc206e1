//! Combines a builder with its configuration file, and checks the result.

use std::path::Path;
use std::sync::Arc;

use disruptor_api::{Definition, Problem};
use disruptor_engine::config::Document;

use crate::auth::check_scopes;
use crate::builder::Builder;
use crate::config::Config;
use crate::pipeline::{Pipeline, StageKinds, read_definition};
use crate::services::{Services, outputs_name};
use crate::settings::ADDRESS;
use crate::{Result, peers, tls};

impl Builder {
    /// Checks the configuration without starting a server, and without looking up any host name.
    ///
    /// # Errors
    /// Returns [`Error::Config`](crate::Error::Config) with every error, its location and a hint.
    pub fn check(&self) -> Result {
        // `read_config` expects the services in `builder.kinds`. Put them there as a start would, but in a
        // copy of the builder.
        let mut builder = self.clone();
        builder.kinds.services = Services::new(&self.services)?;
        let (config, _) = read_config(&builder)?;
        let problems = check_server_settings(self, &config);
        if problems.is_empty() {
            return Ok(());
        }
        // If there is a file, read it again, to give each problem its line and column.
        match &self.config {
            Some(path) => Err(Document::open(path)?.locate_all(problems).into()),
            None => Err(problems.into()),
        }
    }
}

/// Returns the problems of the server's own settings: its addresses, its limits, TLS and the cluster.
fn check_server_settings(builder: &Builder, config: &Config) -> Vec<Problem> {
    let mut problems = Vec::new();
    // The builder's address overrides the file's.
    let address = builder.address.as_ref().or(config.server.bind.as_ref());
    if let Some(address) = address
        && let Some(problem) = check_address(address, config)
    {
        problems.push(problem.at("/server/bind"));
    }
    problems.extend(config.find_unworkable(address.map_or(ADDRESS, String::as_str)));
    if let Err(error) = tls::acceptor(config.server.tls.as_ref()) {
        problems.push(Problem::new(error.to_string()).at("/server/tls"));
    }
    if let Some(path) = config.server.cluster.as_ref().and_then(|it| it.ca_file.as_ref())
        && let Err(text) = peers::read_ca_file(path)
    {
        problems.push(Problem::new(text).at("/server/cluster/ca_file"));
    }
    if let Some(cluster) = &config.server.cluster {
        problems.extend(cluster.check().into_iter().map(|problem| problem.within("/server/cluster")));
    }
    problems
}

/// Reads the configuration file, if there is one, and merges the builder's settings into it. The builder's
/// cluster settings override the file's, and its tokens, origins and pipelines are added. Also returns the
/// stage kinds, with the permissions that the file grants.
pub(super) fn read_config(builder: &Builder) -> Result<(Config, StageKinds)> {
    builder.embedded.check_names()?;
    let mut kinds = builder.kinds.clone();
    let mut config = match &builder.config {
        Some(path) => Config::open(path, &mut kinds)?,
        None => Config::default(),
    };
    let has_peers = builder.cluster.as_ref().is_some_and(|it| it.peers.is_some());
    let is_cluster_configured = has_peers || config.server.cluster.is_some();
    if builder.is_node_given_without_cluster && !is_cluster_configured {
        let problem = Problem::new("`--node` needs a cluster");
        return Err(problem.help("add `--peers`, or `server.cluster.peers` in the configuration").into());
    }
    if let Some(from_builder) = builder.cluster.clone() {
        // This `or` merges field by field.
        config.server.cluster = Some(from_builder.or(config.server.cluster.unwrap_or_default()));
    }
    config.server.tokens.extend(builder.tokens.iter().cloned().map(Arc::new));
    config.server.origins.extend(builder.origins.iter().cloned());
    let problems = check_scopes(&config.server.tokens);
    if !problems.is_empty() {
        return Err(problems.into_iter().map(|it| it.within("/server/tokens")).collect::<Vec<_>>().into());
    }
    if let Some(cluster) = &config.server.cluster {
        config.server.check_cluster_secret(cluster)?;
    }
    add_pipelines(&mut config, builder, &kinds)?;
    let is_cluster = config.server.cluster.is_some();
    let of_partitions =
        Vec::from_iter(config.defined.iter().flat_map(|name| kinds.services.pipelines_of(name)));
    config.defined.extend(of_partitions);
    // Also add the two pipelines that each service needs: its log and its outputs.
    kinds.services.add_pipelines(&mut config.pipelines, is_cluster)?;
    Ok((config, kinds))
}

/// Adds the builder's pipelines and streams. A stream becomes a pipeline without stages, unless a pipeline
/// with its name is already defined.
fn add_pipelines(config: &mut Config, builder: &Builder, kinds: &StageKinds) -> Result {
    config.pipelines.extend(builder.pipelines.iter().cloned());
    config.defined = config.pipelines.iter().map(|it| it.name.clone()).collect();
    for name in &builder.streams {
        if config.pipelines.iter().any(|defined| defined.name == *name) {
            continue;
        }
        let definition = Definition::new(name).with_defaults(&config.defaults);
        Pipeline::validate(&definition, kinds)?;
        config.pipelines.push(definition);
    }
    Ok(())
}

/// Returns why a server would refuse to listen on this address.
fn check_address(address: &str, config: &Config) -> Option<Problem> {
    let has_host_and_port =
        address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
    if !has_host_and_port {
        let text = format!("`{}` isn't an address with a port", address.escape_debug());
        return Some(Problem::new(text).help(format!("write it like {ADDRESS}")));
    }
    // A host name passes, because it isn't looked up here.
    let error = config.server.check_exposure(address.parse().ok()?).err()?;
    Some(Problem::new(error.to_string()))
}

/// Gives the services their cores and wait strategies from the table `server.services`.
///
/// That table is checked only here, when the server starts. `Builder::check` skips it, because that check may
/// run in a different program, or on a machine with different cores.
pub(super) fn set_cores_and_wait_strategies(builder: &Builder, config: &Config) -> Result {
    let problems = builder.kinds.services.place(&config.server.services);
    if problems.is_empty() {
        return Ok(());
    }
    // The `else` never happens: the problems are in `server.services`, which only a file can set.
    let Some(path) = &builder.config else { return Ok(()) };
    // The file is read again, to give each problem its line and column.
    Err(Document::open(path)?.locate_all(problems).into())
}

/// Fails if the directory for a service's log or outputs holds other data. With such a directory, the service
/// would replay unrelated events as calls, or would miss its real log and start with an empty state.
pub(super) fn check_service_directories(builder: &Builder) -> Result {
    for host in builder.kinds.services.all() {
        host.check_partitions(|name| read_definition(&builder.data.join(name)).ok())?;
        let service = &host.name;
        for directory in [builder.data.join(service), builder.data.join(outputs_name(service))] {
            if let Some(problem) = check_service_directory(&directory, service, &builder.data) {
                return Err(problem.into());
            }
        }
    }
    Ok(())
}

/// Returns why a service can't use `directory`, or `None` if it can. `data` is the server's data directory.
fn check_service_directory(directory: &Path, service: &str, data: &Path) -> Option<Problem> {
    let path = directory.display();
    // The stored definition of a service's pipeline names that service.
    if read_definition(directory).is_ok_and(|it| it.service.as_deref() != Some(service)) {
        let text = format!("{path} holds a pipeline that isn't part of the service");
        return Some(Problem::new(text).help("choose another data directory, or delete that pipeline"));
    }
    // A service can also run without a server. It then stores no definition, and keeps its streams in the
    // subdirectories `log` and `outputs`. A server wouldn't find them there, because it keeps each stream in
    // the subdirectory `stream` of a separate pipeline.
    if !Pipeline::exists(directory) && directory.join("log").is_dir() {
        let text = format!("{path} holds a service that ran without a server");
        let outputs = data.join(outputs_name(service));
        let outputs = outputs.display();
        let help = format!("move {path}/log to {path}/stream, and {path}/outputs to {outputs}/stream");
        return Some(Problem::new(text).help(help));
    }
    None
}
