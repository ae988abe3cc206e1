//! Checks that the files and folders in each folder of a crate have no import cycles, so that every module can be
//! read after its dependencies. A module and its own parts, such as `run/mod.rs` and `run/feeder.rs`, may use each
//! other.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use crate::imports::Imports;

/// For each module, the modules beside it that it uses, each with one import as an example.
type Siblings = BTreeMap<String, BTreeMap<String, String>>;

/// Counts each import for the two ancestors of its ends that have the same parent.
fn siblings(imports: &Imports) -> Siblings {
    let mut siblings = Siblings::new();
    for (user, modules) in imports.uses() {
        for used in modules {
            let Some(depth) = user.iter().zip(&used).position(|(one, other)| one != other) else {
                continue;
            };
            let example = format!("{} -> {}", user.join("::"), used.join("::"));
            siblings.entry(user[..=depth].join("::")).or_default().insert(used[..=depth].join("::"), example);
        }
    }
    siblings
}

fn reaches(siblings: &Siblings, from: &str, to: &str) -> bool {
    let mut seen = BTreeSet::new();
    let mut unread = vec![from];
    while let Some(module) = unread.pop() {
        if seen.insert(module)
            && let Some(used) = siblings.get(module)
        {
            unread.extend(used.keys().map(String::as_str));
        }
    }
    seen.contains(to)
}

/// Returns the imports that are part of a cycle.
fn cycles(imports: &Imports) -> Vec<String> {
    let siblings = siblings(imports);
    let mut found = Vec::new();
    for (user, modules) in &siblings {
        for (used, example) in modules {
            if reaches(&siblings, used, user) {
                found.push(example.clone());
            }
        }
    }
    found
}

fn crates() -> Vec<PathBuf> {
    let children = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten().map(|it| it.path());
    let mut folders = Vec::new();
    for folder in children(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")) {
        if folder.file_name().is_some_and(|name| name.to_string_lossy().starts_with("disruptor-")) {
            folders.extend(children(&folder));
            folders.push(folder);
        }
    }
    folders.retain(|folder| folder.join("Cargo.toml").exists());
    folders
}

#[test]
fn modules_have_no_import_cycle() {
    let crates = crates();
    assert!(crates.len() > 15, "the crates are elsewhere");
    let mut found = BTreeMap::new();
    for package in crates {
        let mut imports = Imports::default();
        imports.read_folder(&package.join("src"), &[]);
        found.insert(package, cycles(&imports));
    }
    found.retain(|_, cycles| !cycles.is_empty());
    assert!(found.is_empty(), "move what these share to a module of its own: {found:#?}");
}

#[test]
fn a_cycle_is_found_at_any_depth_and_through_reexports() {
    let cycles_with = |last: &str| {
        let sources = [
            ("top", "pub use a::A;"),
            ("top::a", "use super::{Shared, b::B};\n/// [`crate::top::c`]\npub struct A;"),
            ("top::b", "fn f() { assert!(crate::top::c::inner::g()); }"),
            ("top::c", ""),
            ("top::c::inner", last),
        ];
        let mut imports = Imports::default();
        for (module, source) in sources {
            imports.read_source(module.split("::").map(str::to_owned).collect(), source);
        }
        cycles(&imports).len()
    };
    assert_eq!(cycles_with("use crate::top::Shared;"), 0);
    assert_eq!(cycles_with("#[cfg(test)] mod tests { use crate::top::A; }"), 0);
    assert_eq!(cycles_with("use crate::top::A;"), 3);
    assert_eq!(cycles_with("use super::super::b as other;"), 2);
}
