//! Takes the place of the module `processes` in a build without that feature.

use std::sync::Arc;

use disruptor_pipeline::HandlerResult;

use crate::declaration::Declaration;
use crate::failure::Failure;
use crate::ports::Ports;
use crate::shared::Shared;
use crate::wiring::Wiring;

pub(crate) enum Role {
    Alone,
}

#[derive(Default)]
pub(crate) struct Peers {}

impl Peers {
    pub(crate) fn receive(&self, _: &Ports) {}

    #[inline(always)]
    pub(crate) fn send(&self, _: &Ports) -> HandlerResult {
        Ok(())
    }

    pub(crate) fn has_main_process(&self) -> bool {
        false
    }

    pub(crate) fn runs(&self, _stage: usize) -> bool {
        false
    }
}

pub(crate) fn gather<D: Declaration>(_: &Arc<Shared<D>>, _: &mut Wiring<D>) -> Result<(), Failure> {
    Ok(())
}

pub(crate) fn is_death(_: &disruptor_pipeline::Failure) -> bool {
    false
}
