//! Conditions are decided, and attributes in other places are refused.

use disruptor_frontend::{Conditional, conditional};

use super::{errors, places};

fn split(declaration: &str) -> Option<Conditional> {
    conditional(&declaration.parse().expect("tokens"))
}

fn compact(code: impl ToString) -> String {
    code.to_string().replace(' ', "")
}

#[test]
fn a_condition_is_decided_for_all_its_places_at_once() {
    let declaration = "#[cfg(a)] x = f; #[cfg(b)] #[cfg(a)] < x > #[cfg(b)] < y >";
    let split = split(declaration).expect("it has conditions");
    let [condition, with, without] = [split.condition, split.with, split.without].map(compact);
    assert_eq!([condition, with, without], ["a", "x=f;#[cfg(b)]<x>#[cfg(b)]<y>", "#[cfg(b)]<y>"]);
}

#[test]
fn other_attributes_are_errors() {
    for (declaration, error) in [
        ("#[inline] a = f; < a >", "take only `///` and `#[cfg(…)]`"),
        ("< a > /// Forgotten.", "nothing follows this attribute"),
    ] {
        let errors = errors(declaration);
        assert!(matches!(&errors[..], [only] if only.contains(error)), "{errors:?}");
    }
}

#[test]
fn a_condition_removes_what_it_is_on() {
    for (declaration, without) in [
        ("x(? &a, &b: Map<K, V>, ? sequence);", "x(&b: Map<K, V>);"),
        ("x(? &a) = move |? a: Map<K, V>| 1;", "x() = move || 1;"),
        ("x { ? start: |a, b| 1, batch: 2, ? effect };", "x { batch: 2 };"),
        ("x(&a) -> b: Box<dyn I<T = u8>> { ? state: Map<K, V> };", "x(&a) -> b: Box<dyn I<T = u8>> {};"),
        ("input: a, ? b, c;", "input: a, c;"),
        ("reply: a: u8, ? a: u16;", "reply: a: u8;"),
        ("? struct A; struct B; < x >", "struct B; < x >"),
    ] {
        let split = split(&declaration.replace('?', "#[cfg(c)]")).expect(declaration);
        assert_eq!(compact(split.with), compact(declaration.replace('?', "")));
        assert_eq!(compact(split.without), compact(without));
        assert!(!split.is_required, "{declaration}");
    }
}

#[test]
fn a_condition_on_the_struct_applies_to_the_whole_declaration() {
    assert!(split("#[cfg(a)] pub struct Orders; < x >").expect("a condition").is_required);
    assert!(!split("struct Orders; #[cfg(a)] < x >").expect("a condition").is_required);
}

#[test]
fn cfg_attr_stands_for_its_attributes() {
    let split = split("#[cfg_attr(a, derive(A, B), cfg(b),)] struct Orders;").expect("a condition");
    assert_eq!(compact(split.with), "#[derive(A,B)]#[cfg(b)]structOrders;");
    assert_eq!(compact(split.without), "structOrders;");
    assert!(!split.is_required);
}

#[test]
fn conditions_inside_expressions_are_left_to_rustc() {
    assert!(split("cores: [1, #[cfg(a)] 2]; x = |_| { #[cfg(a)] f(); }; < x >").is_none());
}

#[test]
fn a_misplaced_condition_is_one_error() {
    for (declaration, error) in [
        ("< ? a -> b >", "a part of a chain"),
        ("< a -> ? b ? c >", "a part of a chain"),
        ("< a ? -> b >", "a part of a chain"),
        ("< a + ? b >", "a part of a chain"),
        ("< (? a, ? a) -> b >", "a part of a chain"),
        ("< [? a; 2] >", "a part of a chain"),
        ("a ? (&*) = f; < a >", "can't be here"),
        ("a(&*) ? { batch: 1 } = f; < a >", "can't be here"),
        ("a(&*) ? = f; < a >", "can't be here"),
        ("a(& ? *) = f; < a >", "can't be here"),
        ("a(&*, ?) = f; < a >", "can't be here"),
        ("event: E; a(&b: ? u8) = f; < a >", "can't be here"),
        ("pub ? struct A; event: u8; < a >", "can't be here"),
        ("struct A; input: i: u8; reply: r: u8; a(&i) -> ? r = f; < journal -> a >", "can't be here"),
        ("< a > ?", "nothing follows"),
    ] {
        let declaration = declaration.replace('?', "#[cfg(c)]");
        assert!(split(&declaration).is_none(), "{declaration}");
        let errors = errors(&declaration);
        assert!(matches!(&errors[..], [only] if only.contains(error)), "{declaration}: {errors:?}");
        assert_eq!(places(&declaration), ["[cfg(c)]"]);
    }
}

#[test]
fn a_condition_that_removes_a_value_is_one_error() {
    for declaration in [
        "ring: ? 8; < a >",
        "event: ? u8; < a >",
        "event: u8 = ? 1; < a >",
        "event: E; input: ? b; < a >",
        "a = ? f; < a >",
        "a { batch: ? 1 }; < a >",
        "< [a; ? 2] >",
    ] {
        let split = split(&declaration.replace('?', "#[cfg(c)]")).expect(declaration);
        assert_eq!(compact(split.with), compact(declaration.replace('?', "")));
        let errors = errors(&split.without.to_string());
        assert!(matches!(&errors[..], [only] if only.contains("can't remove a value")), "{errors:?}");
    }
}
