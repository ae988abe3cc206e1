//! Checks that public types added since the last release can gain fields and variants without breaking user
//! code.

use std::fs;

use quote::ToTokens;
use syn::{Attribute, Item, Visibility};

use crate::source::{crates, is_test, sources};

/// The exhaustive types that have already been released, one per line. Making one of them non-exhaustive
/// would itself be a breaking change. The engine's hidden `Fields` is listed too, because services construct it.
const RELEASED: &str = include_str!("closed_types.txt");

/// Returns whether these attributes make a type non-exhaustive or exclude it from the public API.
fn is_exempt(attributes: &[Attribute]) -> bool {
    let texts = attributes.iter().map(|attribute| attribute.meta.to_token_stream().to_string());
    is_test(attributes) || texts.into_iter().any(|text| text == "non_exhaustive" || text == "doc (hidden)")
}

/// Returns the types that users can construct or match completely. The lint `unreachable_pub` ensures that
/// users can reach everything that is `pub`.
fn closed_types(items: &[Item]) -> Vec<String> {
    let is_public = |visibility: &Visibility| matches!(visibility, Visibility::Public(_));
    let of_item = |item: &Item| match item {
        Item::Struct(it) if is_public(&it.vis) && !is_exempt(&it.attrs) => {
            Vec::from_iter(it.fields.iter().all(|field| is_public(&field.vis)).then(|| it.ident.to_string()))
        }
        Item::Enum(it) if is_public(&it.vis) && !is_exempt(&it.attrs) => vec![it.ident.to_string()],
        Item::Mod(it) if !is_exempt(&it.attrs) => {
            it.content.as_ref().map(|(_, items)| closed_types(items)).unwrap_or_default()
        }
        _ => Vec::new(),
    };
    items.iter().flat_map(of_item).collect()
}

#[test]
fn new_public_types_can_grow() {
    let root = crate::root();
    let mut released: Vec<_> = RELEASED.lines().collect();
    let mut closed = String::new();
    for folder in crates(&root) {
        let manifest = fs::read_to_string(folder.join("Cargo.toml")).expect("a manifest");
        if manifest.contains("\npublish = false") || !folder.join("src/lib.rs").exists() {
            continue;
        }
        let package = manifest.split("\nname = \"").nth(1).and_then(|rest| rest.split('"').next());
        for path in sources(&folder.join("src")) {
            let text = fs::read_to_string(&path).expect("a source");
            if !text.contains("pub struct") && !text.contains("pub enum") {
                continue;
            }
            let file = syn::parse_file(&text).expect("Rust");
            for name in closed_types(&file.items) {
                let line = format!("{} {name}", package.expect("a name"));
                match released.iter().position(|known| *known == line) {
                    Some(index) => _ = released.remove(index),
                    None => closed += &format!("\n{line} in {}", path.display()),
                }
            }
        }
    }
    assert!(closed.is_empty(), "give these types #[non_exhaustive] or a private field:{closed}");
    assert!(released.is_empty(), "these have moved or changed; correct closed_types.txt: {released:?}");
}

#[test]
fn closed_types_are_told_from_open_ones() {
    let source = "
        pub struct Fields { pub a: u8 }
        pub struct Unit;
        mod inner { pub enum Variants { A } }
        pub struct Private { pub a: u8, b: u8 }
        #[non_exhaustive] pub enum Open { A }
        #[doc(hidden)] pub struct Hidden(pub u8);
        pub(crate) enum Internal { A }";
    assert_eq!(closed_types(&syn::parse_file(source).expect("Rust").items), ["Fields", "Unit", "Variants"]);
}
