//! Gives services the cores and wait strategies of the table `server.services`.

use std::collections::BTreeMap;

use disruptor_api::Problem;
use disruptor_engine::config::closest;

use super::Services;
use crate::settings::ServiceOptions;

impl Services {
    /// Call this before any pipeline opens. Returns what doesn't fit this program or this machine.
    pub(crate) fn place(&self, configured: &BTreeMap<String, ServiceOptions>) -> Vec<Problem> {
        let place = |(name, options): (&String, &ServiceOptions)| {
            let table = format!("/server/services/{}", name.replace('~', "~0").replace('/', "~1"));
            let Some(host) = self.get(name) else { return Some(self.unknown(name).at(table)) };
            let cores = options.cores.clone().unwrap_or_default().0;
            let error = host.backend.place(cores, options.wait_strategy.map(Into::into)).err()?;
            let problem = Problem::new(format!("the service `{name}` can't run on these cores: {error}"));
            Some(problem.at(format!("{table}/cores")))
        };
        configured.iter().filter_map(place).collect()
    }

    fn unknown(&self, name: &str) -> Problem {
        let known: Vec<_> = self.all().map(|host| host.name.as_str()).collect();
        let help = match closest(name, known.iter().copied()) {
            Some(closest) => format!("write `{closest}`"),
            None if known.is_empty() => "remove it: the program has no services".to_owned(),
            None => format!("the program's services are `{}`", known.join("`, `")),
        };
        Problem::new(format!("the program has no service `{}`", name.escape_debug())).help(help)
    }
}
