//! Finds `unsafe` and atomic operations in the sources. It reads tokens, so it also finds those inside
//! macros.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use quote::ToTokens;
use syn::{Attribute, ImplItem, Item, TraitItem, Type};

use crate::Inventory;

/// The kind of code to look for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Blocks, functions, impls and traits, including those of tests.
    Unsafe,
    /// Calls that take an `Ordering`, except in tests.
    Atomic,
}

/// Files and directories that need no rows because they contain only tests or models. Directories end with
/// `/`. Each entry includes the reason.
const LEFT_OUT: [(&str, &str); 2] = [
    (
        "disruptor-runtime/src/model/",
        "models, compiled for loom's tests alone: loom itself ends one whose `unsafe` does not hold",
    ),
    ("disruptor-runtime/src/stage/tests/", "tests: their memory is a shipped one that counts its reads"),
];

const ORDERINGS: [&str; 5] = ["Relaxed", "Acquire", "Release", "AcqRel", "SeqCst"];

/// Returns the `unsafe` code and atomic operations in the published crates, plus the `unsafe` code in
/// examples and benches.
pub(crate) fn find_in_project(root: &Path, kind: Kind) -> Inventory {
    let mut folders: Vec<_> = crates(root).into_iter().map(|folder| folder.join("src")).collect();
    if kind == Kind::Unsafe {
        folders.extend([root.join("examples"), root.join("benches")]);
    }
    let mut found = Inventory::new();
    for file in folders.iter().flat_map(|folder| sources(folder)) {
        let text = fs::read_to_string(&file).expect("a source");
        let name = file.strip_prefix(root).expect("it is below").to_string_lossy().replace('\\', "/");
        if LEFT_OUT.iter().any(|(left_out, _)| is_at(left_out, &name)) {
            continue;
        }
        // Parsing takes most of the time, and most files have neither kind.
        let words = if kind == Kind::Unsafe { &["unsafe"][..] } else { &ORDERINGS };
        if words.iter().any(|word| text.contains(word)) {
            found.extend(of(&text, &name, kind));
        }
    }
    found
}

/// Returns whether `name` is the excluded file or in the excluded folder.
fn is_at(left_out: &str, name: &str) -> bool {
    if left_out.ends_with('/') { name.starts_with(left_out) } else { name == left_out }
}

/// Returns the entries of `LEFT_OUT` that don't exist or whose `mod` declaration isn't restricted to tests by
/// a `cfg`.
pub(crate) fn wrongly_left_out(root: &Path) -> Vec<&'static str> {
    let is_test_module = |left_out: &str| {
        let path = root.join(left_out);
        let name = path.file_stem().expect("it has a name").to_string_lossy().into_owned();
        let folder = path.parent().expect("it is in a folder");
        let exists = if left_out.ends_with('/') { path.is_dir() } else { path.is_file() };
        let declares = |file: &str| {
            let Ok(text) = fs::read_to_string(folder.join(file)) else { return false };
            let parsed = syn::parse_file(&text).unwrap_or_else(|error| panic!("{file}: {error}"));
            let modules = parsed.items.iter().filter_map(|item| match item {
                Item::Mod(module) => Some(module),
                _ => None,
            });
            modules.into_iter().any(|module| module.ident == name && is_test(&module.attrs))
        };
        exists && ["mod.rs", "lib.rs"].into_iter().any(declares)
    };
    LEFT_OUT.iter().map(|(left_out, _)| *left_out).filter(|left_out| !is_test_module(left_out)).collect()
}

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

/// Returns every name that the page may cite as a check. These are all words in the sources, and the paths of
/// all test, script and source files.
pub(crate) fn names(root: &Path) -> HashSet<String> {
    let mut names = HashSet::new();
    let mut folders = crates(root);
    folders.extend([root.join("ci")]);
    for folder in folders {
        for path in files(&folder) {
            let name = path.strip_prefix(root).expect("it is below").to_string_lossy().into_owned();
            if name.ends_with(".rs") {
                let text = fs::read_to_string(&path).expect("a source");
                let words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
                names.extend(words.map(str::to_owned));
            }
            names.insert(name);
        }
    }
    names
}

/// Returns every file of a crate, except those of crates inside it.
fn files(folder: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(folder) else { return Vec::new() };
    let paths = entries.map(|entry| entry.expect("an entry").path());
    let built = |path: &PathBuf| path.ends_with("target") || path.ends_with(".git");
    let below = |path: PathBuf| if path.is_dir() { files(&path) } else { vec![path] };
    paths.filter(|path| !built(path)).flat_map(below).collect()
}

/// Returns the matching code of one source file.
pub(crate) fn of(text: &str, file: &str, kind: Kind) -> Inventory {
    let parsed = syn::parse_file(text).unwrap_or_else(|error| panic!("{file}: {error}"));
    let mut scan = Scan { file, kind, found: Inventory::new() };
    scan.items(&parsed.items, "");
    scan.found
}

struct Scan<'a> {
    file: &'a str,
    kind: Kind,
    found: Inventory,
}

impl Scan<'_> {
    fn add(&mut self, kind: Kind, item: &str, what: &str) {
        if self.kind == kind {
            *self.found.entry((self.file.to_owned(), item.to_owned(), what.to_owned())).or_default() += 1;
        }
    }

    fn items(&mut self, items: &[Item], path: &str) {
        for item in items {
            self.item(item, path);
        }
    }

    fn item(&mut self, item: &Item, path: &str) {
        match item {
            Item::Mod(module) => {
                if self.kind == Kind::Atomic && is_test(&module.attrs) {
                    return;
                }
                if let Some((_, items)) = &module.content {
                    self.items(items, &within(path, &module.ident));
                }
            }
            Item::Fn(function) => self.tokens(function, &within(path, &function.sig.ident)),
            Item::Impl(block) => {
                let name = match &block.trait_ {
                    Some((of, _)) => {
                        let of = of.segments.last().expect("a path has a segment");
                        format!("{} for {}", of.ident, type_name(&block.self_ty))
                    }
                    None => type_name(&block.self_ty),
                };
                let name = within(path, &name);
                if block.unsafety.is_some() {
                    self.add(Kind::Unsafe, &name, "unsafe impl");
                }
                for item in &block.items {
                    match item {
                        ImplItem::Fn(function) => self.tokens(function, &within(&name, &function.sig.ident)),
                        other => self.tokens(other, &name),
                    }
                }
            }
            Item::Trait(declared) => {
                let name = within(path, &declared.ident);
                if declared.unsafety.is_some() {
                    self.add(Kind::Unsafe, &name, "unsafe trait");
                }
                for item in &declared.items {
                    match item {
                        TraitItem::Fn(function) => self.tokens(function, &within(&name, &function.sig.ident)),
                        other => self.tokens(other, &name),
                    }
                }
            }
            Item::Macro(declared) => {
                let call_before = declared.mac.path.to_token_stream();
                let name = declared.ident.as_ref().map_or(call_before, ToTokens::to_token_stream);
                self.tokens(&declared.mac.tokens, &format!("{}!", within(path, &name)));
            }
            Item::Static(declared) => self.tokens(&declared.expr, &within(path, &declared.ident)),
            Item::Const(declared) => self.tokens(&declared.expr, &within(path, &declared.ident)),
            other => self.tokens(other, path),
        }
    }

    fn tokens(&mut self, code: impl ToTokens, item: &str) {
        self.stream(code.to_token_stream(), item, "");
    }

    /// Searches the tokens in the brackets after `call`.
    fn stream(&mut self, stream: TokenStream, item: &str, call: &str) {
        let tokens: Vec<_> = stream.into_iter().collect();
        let mut orderings = Vec::new();
        for (at, token) in tokens.iter().enumerate() {
            match token {
                TokenTree::Ident(word) if *word == "unsafe" => {
                    // Without a following token, as in `Token![unsafe]`, `unsafe` is just a word, and not
                    // unsafe code.
                    let Some(next) = tokens.get(at + 1) else { continue };
                    let what = match next {
                        TokenTree::Group(block) if block.delimiter() == Delimiter::Brace => "{}".to_owned(),
                        TokenTree::Group(_) => continue,
                        next => next.to_string(),
                    };
                    self.add(Kind::Unsafe, item, &format!("unsafe {what}"));
                }
                TokenTree::Ident(word) if *word == "Ordering" => {
                    if let Some(TokenTree::Ident(which)) = tokens.get(at + 3)
                        && ORDERINGS.iter().any(|ordering| which == ordering)
                    {
                        orderings.push(which.to_string());
                    }
                }
                TokenTree::Group(group) => {
                    self.stream(group.stream(), item, &call_before(&tokens[..at]));
                }
                _ => {}
            }
        }
        if !orderings.is_empty() {
            self.add(Kind::Atomic, item, &format!("{call}({})", orderings.join(", ")));
        }
    }
}

/// Returns the name of the call whose brackets follow these tokens, with its receiver: `word.load`,
/// `slot().store`, `fence`.
fn call_before(before: &[TokenTree]) -> String {
    let [rest @ .., TokenTree::Ident(name)] = before else { return String::new() };
    let [rest @ .., TokenTree::Punct(dot)] = rest else { return name.to_string() };
    if dot.as_char() != '.' {
        return name.to_string();
    }
    let on = match rest {
        [.., TokenTree::Ident(field)] => field.to_string(),
        [rest @ .., TokenTree::Group(list)] => {
            let brackets = if list.delimiter() == Delimiter::Bracket { "[]" } else { "()" };
            call_before(rest).rsplit('.').next().unwrap_or_default().to_owned() + brackets
        }
        _ => String::new(),
    };
    format!("{on}.{name}")
}

/// Returns whether these attributes restrict an item to tests.
pub(crate) fn is_test(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        attribute.path().is_ident("cfg") && attribute.meta.to_token_stream().to_string().contains("test")
    })
}

/// Returns the name of a type without its parameters, or its tokens if it has no name.
fn type_name(kind: &Type) -> String {
    match kind {
        Type::Path(path) => path.path.segments.last().expect("a path has a segment").ident.to_string(),
        other => other.to_token_stream().to_string().replace(" ;", ";").replace(" ,", ","),
    }
}

fn within(path: &str, name: &impl ToString) -> String {
    let name = name.to_string();
    if path.is_empty() { name } else { format!("{path}::{name}") }
}
