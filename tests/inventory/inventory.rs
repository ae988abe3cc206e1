//! `docs/internals/soundness.md` has exactly one row for each piece of `unsafe` and each atomic operation in
//! the code.
#![forbid(unsafe_code)]

mod cycles;
mod growth;
mod page;
mod source;

use std::collections::BTreeMap;
use std::path::PathBuf;

use source::Kind;

/// Counts occurrences, keyed by file, item and code fragment.
type Inventory = BTreeMap<(String, String, String), usize>;

/// Returns the rows of `from` that are missing from `there`, formatted as rows of the page.
fn missing(from: &Inventory, there: &Inventory) -> String {
    let mut rows = String::new();
    for (key, count) in from {
        let less = count.saturating_sub(there.get(key).copied().unwrap_or(0));
        if less > 0 {
            let (file, item, what) = key;
            let times = if less > 1 { format!(" ×{less}") } else { String::new() };
            rows += &format!("\n{file}: | `{item}` | `{what}`{times} |");
        }
    }
    rows
}

#[track_caller]
fn assert_same(code: &Inventory, page: &Inventory) {
    let (unwritten, unfounded) = (missing(code, page), missing(page, code));
    assert!(unwritten.is_empty(), "docs/internals/soundness.md lacks what the code has:{unwritten}");
    assert!(unfounded.is_empty(), "docs/internals/soundness.md has what the code lacks:{unfounded}");
}

/// Returns the project's folder.
fn root() -> PathBuf {
    // Cargo sets this variable at run time, so that a moved checkout reads its own files.
    let package = std::env::var_os("CARGO_MANIFEST_DIR")
        .map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from);
    package.join("../..").canonicalize().expect("the project's folder")
}

fn the_page() -> page::Page {
    let text = std::fs::read_to_string(root().join("docs/internals/soundness.md")).expect("the page");
    page::read(&text)
}

#[test]
fn every_unsafe_item_has_a_row_in_the_soundness_page() {
    let code = source::find_in_project(&root(), Kind::Unsafe);
    assert!(code.len() > 50, "the sources are found: {code:?}");
    assert_same(&code, &the_page().unsafes);
}

#[test]
fn every_atomic_operation_has_a_row_in_the_soundness_page() {
    let code = source::find_in_project(&root(), Kind::Atomic);
    assert!(code.len() > 50, "the sources are found: {code:?}");
    assert_same(&code, &the_page().atomics);
}

#[test]
fn every_check_named_in_the_soundness_page_exists() {
    let names = source::names(&root());
    let lost: Vec<_> = the_page().checks.into_iter().filter(|check| !names.contains(check)).collect();
    assert!(lost.is_empty(), "docs/internals/soundness.md names checks that there are not: {lost:?}");
}

#[test]
fn every_excluded_path_exists_and_is_a_test_module() {
    let wrong = source::wrongly_left_out(&root());
    assert!(wrong.is_empty(), "`LEFT_OUT` names what there is not, or what is no module of tests: {wrong:?}");
}

/// Code that contains each kind of `unsafe` and atomic operation once.
const SAMPLE: &str = r#"
    pub unsafe trait Promise {
        fn kept(&self) { unsafe { self.raw() } unsafe { self.raw() } }
    }
    unsafe impl<T: Send> Promise for Box<T> {}
    unsafe impl Promise for [u8; 4] {}
    mod inside {
        impl Word {
            pub unsafe fn look(&self) -> i64 { self.stage(3).word.load(Ordering::Acquire) }
            fn change(&self) {
                self.state.compare_exchange(0, self.next(), Ordering::AcqRel, Ordering::Relaxed);
                assert!(self.stamps[3].load(Ordering::Relaxed) == 4);
                fence(Ordering::SeqCst);
                let order = Ordering::Release;
            }
        }
    }
    static READY: LazyLock<bool> = LazyLock::new(|| { FLAG.store(true, Ordering::Release); true });
    macro_rules! keys { ($kind:ty) => { unsafe impl Key for $kind { } } }
    fn emits() -> TokenStream { quote!(unsafe { each(#handler) }) }
    #[cfg(test)]
    mod tests {
        fn a_test() { unsafe { init() }; word.load(Ordering::SeqCst); }
    }
"#;

#[test]
fn the_scan_finds_every_kind_of_unsafe_and_atomic_operation() {
    let of = |kind| {
        let found = source::of(SAMPLE, "a.rs", kind);
        let row =
            |((_, item, what), count): (&(String, String, String), &usize)| format!("{item}: {what} {count}");
        found.iter().map(row).collect::<Vec<_>>()
    };
    assert_eq!(
        of(Kind::Unsafe),
        [
            "Promise: unsafe trait 1",
            "Promise for Box: unsafe impl 1",
            "Promise for [u8; 4]: unsafe impl 1",
            "Promise::kept: unsafe {} 2",
            "emits: unsafe {} 1",
            "inside::Word::look: unsafe fn 1",
            "keys!: unsafe impl 1",
            "tests::a_test: unsafe {} 1",
        ]
    );
    assert_eq!(
        of(Kind::Atomic),
        [
            "READY: FLAG.store(Release) 1",
            "inside::Word::change: (Release) 1",
            "inside::Word::change: fence(SeqCst) 1",
            "inside::Word::change: stamps[].load(Relaxed) 1",
            "inside::Word::change: state.compare_exchange(AcqRel, Relaxed) 1",
            "inside::Word::look: word.load(Acquire) 1",
        ]
    );
}

const TABLES: &str = "\
### `a.rs`

| item | unsafe | it holds since | checked by |
|---|---|---|---|
| `Promise::kept` | `unsafe {}` ×2 | it is | `tests/model.rs`, `a_test` |

| item | operation | pairs with |
|---|---|---|
| `READY` | `FLAG.store(Release)` | `ask` |
";

#[test]
fn the_page_parser_reads_rows_and_checks() {
    let page = page::read(TABLES);
    let key = |item: &str, what: &str| ("a.rs".to_owned(), item.to_owned(), what.to_owned());
    assert_eq!(page.unsafes, Inventory::from([(key("Promise::kept", "unsafe {}"), 2)]));
    assert_eq!(page.atomics, Inventory::from([(key("READY", "FLAG.store(Release)"), 1)]));
    assert_eq!(page.checks, ["tests/model.rs", "a_test"]);
}

#[test]
fn missing_rows_are_listed_in_the_pages_format() {
    let page = page::read(TABLES).unsafes;
    assert_eq!(missing(&page, &page), "");
    assert_eq!(missing(&page, &Inventory::new()), "\na.rs: | `Promise::kept` | `unsafe {}` ×2 |");
    let mut fewer = page.clone();
    fewer.values_mut().for_each(|count| *count = 1);
    assert_eq!(missing(&page, &fewer), "\na.rs: | `Promise::kept` | `unsafe {}` |");
    assert_eq!(missing(&fewer, &page), "");
}
