//! Checks that a service can recover, and plans its ring.
//!
//! | module | purpose |
//! |---|---|
//! | `settings` | checks the name and the settings, and adds the clauses of `journal` and `replicate` |
//! | `event` | collects the fields of a service that declares no event struct |
//! | `stages` | checks each stage on its own |
//! | `order` | checks the order of the stages and the data that flows between them |
//! | `ring` | plans the stages that run on the ring |

mod event;
mod order;
mod ring;
mod settings;
mod stages;

use disruptor_syntax::service::Service;
use disruptor_syntax::{Body, ExpansionPlan, Report};
use disruptor_topology::Plan;

use super::Lowered;

pub(crate) use settings::prepare;
pub(super) use stages::check as check_stages;

/// Checks the order of a service's stages, and stores the plan of its ring in `service`. Returns a second
/// plan, with the stages as the user declared them.
pub(super) fn plan(
    body: &Body,
    service: &mut Service,
    lowered: &Lowered,
    plan: &Plan,
    report: &mut Report,
) -> Option<ExpansionPlan> {
    // The order can only be checked if every access and the kind of every stage are known.
    if report.is_empty() {
        order::check(body, service, lowered, plan, report);
    }
    if !report.is_empty() {
        return None;
    }
    service.ring = Some(ring::plan(body, service, lowered, plan, report)?);
    Some(lowered.expansion_plan(plan, &[], body))
}
