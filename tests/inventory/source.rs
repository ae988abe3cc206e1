//! Finds the project's crates and their sources.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the directories of all crates: the root, and every directory up to two levels below it that has a
/// manifest.
pub(crate) fn crates(root: &Path) -> Vec<PathBuf> {
    let with_manifest = |folder: &Path| {
        let entries = fs::read_dir(folder).expect("a folder").map(|entry| entry.expect("an entry").path());
        entries.filter(|path| path.join("Cargo.toml").is_file()).collect::<Vec<_>>()
    };
    let mut crates = with_manifest(root);
    // `benches` is a separate workspace, and nothing in it is published.
    crates.retain(|folder| !folder.ends_with("benches"));
    crates.extend(crates.clone().iter().flat_map(|folder| with_manifest(folder)));
    crates.push(root.to_owned());
    crates
}

/// Returns every source file in a folder and below it, in order.
pub(crate) fn sources(folder: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(folder) else { return Vec::new() };
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    let below = |path: PathBuf| if path.is_dir() { sources(&path) } else { vec![path] };
    let all = paths.into_iter().flat_map(below);
    all.filter(|path| path.extension().is_some_and(|extension| extension == "rs")).collect()
}
