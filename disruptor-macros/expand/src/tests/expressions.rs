//! Whatever `syn` accepts as an expression is one handler.

use disruptor_frontend::clauses;

/// Forms of expressions. Each `$` takes another form.
const FORMS: &[&str] = &[
    "x",
    "|a| $",
    "move |ring: u8, wait: Vec<u8>| $",
    "async || $",
    "|a| -> Box<dyn Iterator<Item = u8>> { b }",
    "|a| *a.get_mut(0).unwrap() = $",
    "|a| a.rows()[0] = x",
    "|a| Wrapper(b) = *a",
    "|a| Point { b, c } = *a",
    "|a| a.b <<= $",
    "if let Kind::Quote(a) = $ { b }",
    "if let a @ 1..=9 | Some(a) = b && let P { c } = $ { d } else if e >= f { g } else { h }",
    "while let Some(a) = $ {}",
    "'ring: for Some(a) in $ {}",
    "'wait: loop {}",
    "match $ {}",
    "unsafe {}",
    "Make::<dyn Iterator<Item = u8>, fn(u8) -> u8>::new(b)",
    "<T as Trait<Item = u8>>::handler",
    "a.b::<A, Item = B>(c)?.0",
    "a as &'a dyn for<'b> Fn(&'b u8) -> Box<dyn Iterator<Item = u8>>",
    "a as unsafe extern \"C\" fn(u8)",
    "&raw const $",
    "&mut -!$",
    "a | $",
    "a..=$",
    "return $",
    "break 'a $",
    "name!(a)",
    "Handler { a }",
];

#[test]
fn no_expression_is_split() {
    let fill = |inner: &[String]| -> Vec<String> {
        let mut all: Vec<_> =
            FORMS.iter().flat_map(|form| inner.iter().map(|inner| form.replace('$', inner))).collect();
        all.dedup();
        all
    };
    let mut valid = 0;
    for expression in fill(&fill(&["x".to_owned()])) {
        if syn::parse_str::<syn::Expr>(&expression).is_ok() {
            valid += 1;
            for clause in ["stage(&field) =", "stage =", "clear:", "event: Vec<u8> ="] {
                let found = clauses(format!("{clause} {expression};").parse().expect("tokens"));
                assert_eq!(found.len(), 1, "{clause} {expression}");
            }
        }
    }
    assert!(valid > 400, "{valid}");
}
