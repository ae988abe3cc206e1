//! Unusual declarations that the macro accepts. Each compiles without a warning and runs.

mod attributes;
mod blanket_traits_with_our_method_names;
mod conditions;
mod constants_named_like_variables;
mod errors_of_closures;
mod events_without_sync;
mod expressions;
mod forbidden_lints;
mod handler_named_like_its_stage;
mod handlers_behind_pointers;
mod handlers_that_never_return;
mod in_generics_and_modules;
mod multi_producer_is_clone_and_send;
mod names_of_the_prelude;
mod own_waits_and_policies;
