//! Finds out which modules of a crate use which others.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use quote::ToTokens;
use syn::{Item, UseTree};

/// A path from the crate's root, without `crate`.
pub(crate) type Module = Vec<String>;

/// A chain of `use` items is never this long, unless it is a loop such as `use a::a;`.
const MAX_REEXPORTS: usize = 16;

#[derive(Default)]
pub(crate) struct Imports {
    modules: BTreeMap<Module, Names>,
}

/// The paths in one module, as they are written.
#[derive(Default)]
struct Names {
    /// What each `use` item binds.
    bound: BTreeMap<String, Vec<String>>,
    paths: BTreeSet<Vec<String>>,
}

impl Imports {
    /// Adds the sources in this folder, which belongs to `parent`.
    pub(crate) fn read_folder(&mut self, folder: &Path, parent: &[String]) {
        for entry in fs::read_dir(folder).expect("the folder is there") {
            let path = entry.expect("readable").path();
            let name = path.file_stem().expect("it has a name").to_string_lossy().into_owned();
            // Models and tests may use any module.
            if name == "model" || name == "tests" {
                continue;
            }
            let mut module = parent.to_vec();
            if !["lib", "main", "mod"].contains(&name.as_str()) {
                module.push(name);
            }
            if path.is_dir() {
                self.read_folder(&path, &module);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                self.read_source(module, &fs::read_to_string(&path).expect("readable"));
            }
        }
    }

    pub(crate) fn read_source(&mut self, module: Module, source: &str) {
        let file = syn::parse_file(source).unwrap_or_else(|error| panic!("{module:?}: {error}"));
        self.read_items(module, &file.items);
    }

    fn read_items(&mut self, module: Module, items: &[Item]) {
        let mut names = Names::default();
        for item in items {
            let text = item.to_token_stream().to_string();
            if text.starts_with("# [cfg (test)]") {
                continue;
            }
            match item {
                Item::Use(item) => names.read_use(Vec::new(), &item.tree),
                Item::Mod(item) => {
                    if let Some((_, items)) = &item.content {
                        self.read_items([&module[..], &[item.ident.to_string()]].concat(), items);
                    }
                }
                _ => names.read_paths(&text),
            }
        }
        self.modules.insert(module, names);
    }

    /// Returns for each module the modules that define what it names.
    pub(crate) fn uses(&self) -> BTreeMap<Module, BTreeSet<Module>> {
        let mut uses = BTreeMap::new();
        for (module, names) in &self.modules {
            let used = names.paths.iter().map(|path| self.resolve(module, path, MAX_REEXPORTS));
            uses.insert(module.clone(), used.collect());
        }
        uses
    }

    /// Returns the module that defines an item, past all re-exports. For an item of another crate, that is the
    /// last of our modules on its way.
    fn resolve(&self, from: &Module, path: &[String], reexports_left: usize) -> Module {
        let mut module = from.clone();
        for (index, segment) in path.iter().enumerate() {
            let child = [&module[..], std::slice::from_ref(segment)].concat();
            let reexport = self.modules.get(&module).and_then(|names| names.bound.get(segment));
            if segment == "crate" {
                module.clear();
            } else if segment == "super" {
                module.pop();
            } else if self.modules.contains_key(&child) {
                module = child;
            } else if let Some(original) = reexport
                && reexports_left > 0
            {
                let path = [original, &path[index + 1..]].concat();
                return self.resolve(&module, &path, reexports_left - 1);
            } else if segment != "self" {
                break;
            }
        }
        module
    }
}

impl Names {
    fn read_use(&mut self, mut path: Vec<String>, tree: &UseTree) {
        let name = match tree {
            UseTree::Path(tree) => {
                path.push(tree.ident.to_string());
                return self.read_use(path, &tree.tree);
            }
            UseTree::Group(group) => {
                for tree in &group.items {
                    self.read_use(path.clone(), tree);
                }
                return;
            }
            UseTree::Name(tree) => {
                if tree.ident != "self" {
                    path.push(tree.ident.to_string());
                }
                path.last().cloned()
            }
            UseTree::Rename(tree) => {
                path.push(tree.ident.to_string());
                Some(tree.rename.to_string())
            }
            UseTree::Glob(_) => None,
        };
        if let Some(name) = name {
            self.bound.insert(name, path.clone());
        }
        self.paths.insert(path);
    }

    /// Reads an item's printed tokens, because a syntax tree doesn't show the paths in calls of macros.
    fn read_paths(&mut self, tokens: &str) {
        // Links in documentation have no spaces, and `$crate` names what a macro's caller uses.
        let joined = tokens.replace(" :: ", "\0").replace("$ crate", "caller");
        let is_in_path = |sign: char| sign.is_alphanumeric() || sign == '_' || sign == '\0';
        for path in joined.split(|sign| !is_in_path(sign)).filter(|word| word.contains('\0')) {
            self.paths.insert(path.split('\0').map(str::to_owned).collect());
        }
    }
}
