//! Gives services the cores and wait strategies of the table `server.services`.

use std::collections::BTreeMap;

use disruptor_api::Problem;
use disruptor_engine::config::closest;

use super::Services;
use crate::settings::ServiceOptions;

impl Services {
    /// Gives each configured service its cores and its wait strategy, and returns the settings that don't fit
    /// this program or this machine. Call this before any pipeline opens.
    pub(crate) fn place(&self, configured: &BTreeMap<String, ServiceOptions>) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (name, options) in configured {
            // A JSON pointer escapes `~` and `/`.
            let table = format!("/server/services/{}", name.replace('~', "~0").replace('/', "~1"));
            let Some(host) = self.get(name) else {
                let known: Vec<_> = self.all().map(|host| host.name.as_str()).collect();
                let help = match closest(name, known.iter().copied()) {
                    Some(closest) => format!("write `{closest}`"),
                    None if known.is_empty() => "remove it: the program has no services".to_owned(),
                    None => format!("the program's services are `{}`", known.join("`, `")),
                };
                let text = format!("the program has no service `{}`", name.escape_debug());
                problems.push(Problem::new(text).help(help).at(table));
                continue;
            };
            // An empty list of cores, or no wait strategy, keeps what the service's builder has set.
            let cores = options.cores.clone().unwrap_or_default().0;
            if let Err(error) = host.backend.place(cores, options.wait_strategy.map(Into::into)) {
                let problem = Problem::new(format!("the service `{name}` can't run on these cores: {error}"));
                problems.push(problem.at(format!("{table}/cores")));
            }
        }
        problems
    }
}
