//! Properties of generated topologies. A deliberately simple, slow oracle computes the expected results.

mod access;
mod bodies;
mod drawing;
mod generated;
mod oracle;
mod order;
mod parser;
