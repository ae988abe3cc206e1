//! How a call enters the log, and how its reply finds the caller. Calls come from [`crate::requests`].
//!
//! | module | contents |
//! |---|---|
//! | `gate` | admits calls to the log. Begin here |
//! | `callers` | who waits for which reply |
//! | `pending` | the handle with which a caller waits |
//! | `tasks` | wakes a waiting task at its deadline |
//! | `clients` | numbered calls, and the replies that their clients haven't acknowledged |
//! | `retry` | recognises a retry whose bytes differ from those of the first call |

pub(crate) mod callers;
pub(crate) mod clients;
pub(crate) mod gate;
pub(crate) mod pending;
pub(crate) mod retry;
mod tasks;
