//! Checks that a crate's top-level modules have no dependency cycles, so that every module can be read after
//! its dependencies.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// For each module, the modules that it uses.
type Uses = BTreeMap<String, BTreeSet<String>>;

/// Records the modules that the sources in this directory use. `module` is the top-level module that these
/// sources belong to.
fn read(folder: &Path, module: Option<&str>, uses: &mut Uses) {
    for entry in fs::read_dir(folder).expect("the folder is there") {
        let path = entry.expect("readable").path();
        let name = path.file_stem().expect("it has a name").to_string_lossy().into_owned();
        let module = module.unwrap_or(&name);
        // Models and tests may use any module, so ignore them.
        if ["lib", "main", "model"].contains(&module) || name == "tests" {
            continue;
        }
        if path.is_dir() {
            read(&path, Some(module), uses);
        } else {
            let source = fs::read_to_string(&path).expect("readable");
            uses.entry(module.to_owned()).or_default().extend(used(&source));
        }
    }
}

/// Returns the names that follow `crate::` in a source, without its comments and tests.
fn used(source: &str) -> BTreeSet<String> {
    let shipped = source.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
    let lines = shipped.lines().filter(|line| !line.trim_start().starts_with("//"));
    let text: String = lines.flat_map(|line| [line, "\n"]).collect();
    let first = |path: &str| {
        path.trim().split(|sign: char| !sign.is_alphanumeric() && sign != '_').next().map(str::to_owned)
    };
    let paths = text.split("crate::").skip(1);
    paths
        .flat_map(|path| match path.strip_prefix('{') {
            Some(list) => {
                list.split('}').next().unwrap_or_default().split(',').filter_map(first).collect::<Vec<_>>()
            }
            None => first(path).into_iter().collect(),
        })
        .collect()
}

/// Returns the modules that are part of a cycle or lead to a cycle, and the dependencies between them.
fn cycles(mut uses: Uses) -> Uses {
    loop {
        let left: BTreeSet<String> = uses.keys().cloned().collect();
        uses.iter_mut()
            .for_each(|(module, used)| used.retain(|other| other != module && left.contains(other)));
        uses.retain(|_, used| !used.is_empty());
        if uses.len() == left.len() {
            return uses;
        }
    }
}

#[test]
fn top_modules_have_no_import_cycle() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let children =
        |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path());
    let is_ours =
        |path: &PathBuf| path.file_name().is_some_and(|it| it.to_string_lossy().starts_with("disruptor-"));
    let crates = children(root).filter(is_ours).flat_map(|outer| children(outer.clone()).chain([outer]));
    let crates: Vec<_> = crates.filter(|path| path.join("Cargo.toml").exists()).collect();
    assert!(crates.len() > 15, "the crates are elsewhere");
    for package in crates {
        let mut uses = Uses::new();
        read(&package.join("src"), None, &mut uses);
        let cycles = cycles(uses);
        assert!(cycles.is_empty(), "{package:?}: move what these share to a module of its own: {cycles:#?}");
    }
}

#[test]
fn a_cycle_is_found_through_lists_and_paths() {
    let source = |source| used(source);
    let uses = |second| {
        Uses::from([
            ("a".to_owned(), source("use crate::{Sequence, b::B};\n// use crate::c;")),
            ("b".to_owned(), source("fn f() -> crate::c::C {}")),
            ("c".to_owned(), source(second)),
        ])
    };
    assert!(cycles(uses("use super::a;")).is_empty());
    assert_eq!(cycles(uses("use crate::a::A;")).len(), 3);
}
