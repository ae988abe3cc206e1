//! The properties that must hold for any filter and any event. `tests/fuzz/targets/filter.rs` shares this
//! file.

use std::sync::Arc;

use disruptor_filter::{Allowance, ErrorKind, Metadata, Program};

/// Returns `None` if the filter needs more memory than the grant, or is still running at its first stop
/// check.
fn run(program: &Program, data: &[u8], granted_bytes: usize) -> Option<Result<String, String>> {
    let (mut allowance, mut output) = (Allowance::new(data.len()), String::new());
    allowance.granted_bytes = granted_bytes;
    allowance.stop = Some(Arc::new(|| true));
    match program.map_within(data, &Metadata::default(), &mut output, &mut allowance) {
        Ok(_) => Some(Ok(output)),
        Err(error) if error.kind() == ErrorKind::Failed => Some(Err(error.to_string())),
        Err(_) => None,
    }
}

/// The input is a filter, a line break, and an event.
pub(crate) fn check(input: &[u8]) {
    let (filter, data) = input.split_at(input.iter().position(|byte| *byte == b'\n').unwrap_or(input.len()));
    let Ok(filter) = str::from_utf8(filter) else { return };
    let program = match Program::compile(filter) {
        Ok(program) => program,
        Err(errors) => {
            return assert!(!errors.is_empty() && errors.iter().all(|it| filter.is_char_boundary(it.offset)));
        }
    };
    let Some(result) = run(&program, data, 4 << 20) else { return };
    if let Ok(json) = &result {
        let identity = Program::compile(".").expect("valid");
        let is_readable = |again: Result<String, String>| again.err().is_none_or(|it| it.contains("nested"));
        assert!(
            json.is_empty() || run(&identity, json.as_bytes(), 4 << 20).is_none_or(is_readable),
            "{json}"
        );
    }
    // Compare with the full evaluator. The prefix `. |` makes the filter need the whole event, which disables
    // the fast path.
    if let Ok(full) = Program::compile(&format!(". | {filter}")) {
        let full = run(&full, data, 4 << 20);
        assert!(full.as_ref().is_none_or(|full| *full == result), "{result:?}, but in full {full:?}");
    }
    let small = run(&program, data, 1 << (7 + input.len() % 7));
    assert!(
        small.as_ref().is_none_or(|small| *small == result),
        "{result:?}, but with less memory {small:?}"
    );
}
