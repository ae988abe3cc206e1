//! Draws expressions with fragments of `macro_rules!`, and writes a program that evaluates each one inside
//! and outside a declaration. Only rustc shows what it makes of the tokens that a macro returns.

use std::fmt::Write;

use fastrand::Rng;

/// Draws an integer expression. It has few parentheses, so that precedence decides.
fn integer(random: &mut Rng, leaves: &[&str], depth: u32) -> String {
    let leaf = leaves[random.usize(..leaves.len())];
    if depth == 0 {
        return leaf.to_owned();
    }
    let (kind, operator) = (random.u8(..12), ["+", "-", "*", "&", "|", "^"][random.usize(..6)]);
    let mut next = || integer(random, leaves, depth - 1);
    match kind {
        0 => format!("-{}", next()),
        1 => format!("!{}", next()),
        2 => format!("{leaf}.abs()"),
        3 => format!("{leaf} as u8 as i128"),
        4 => format!("*&{leaf}"),
        5 => format!("({})", next()),
        6 => format!("0 + if {leaf} == {} {{ {} }} else {{ 1 }}", next(), next()),
        _ => format!("{} {operator} {}", next(), next()),
    }
}

/// Returns a program that panics if an expression has two values.
pub(crate) fn program(seed: u64) -> String {
    let random = &mut Rng::with_seed(seed);
    let mut text = "#![allow(unused_parens, double_negations)]\nfn main() {\n".to_owned();
    for case in 0..6 {
        let (mut stages, mut checks, mut names) = (String::new(), String::new(), vec![]);
        for stage in 0..12 {
            let value = integer(random, &["$a", "$b", "$c", "3_i128"], 2);
            let value = if stage % 4 == 3 { format!("if !$p {{ 9 }} else {{ {value} }}") } else { value };
            let handler = match stage % 3 {
                0 => format!("= |_| v{stage} = {value}"),
                1 => format!("= |_| {{ v{stage} = {value}; Ok(()) }}"),
                _ => format!("{{ start: |_| v{stage} = {value} }} = |_| ()"),
            };
            write!(stages, "s{stage}(&*) {handler};").unwrap();
            writeln!(checks, "assert_eq!(v{stage}, {value}, \"seed {seed}: {{}}\", stringify!({value}));")
                .unwrap();
            names.push(format!("s{stage}"));
        }
        let variables: String = names.iter().map(|name| format!("let mut v{} = 0;", &name[1..])).collect();
        let chain = names.join(" + ");
        // The third fragment is built from the others by a second macro.
        let nested = integer(random, &["$a", "$b"], 1);
        let [a, b] = [(); 2].map(|()| integer(random, &["2_i128", "-5_i128", "7_i128"], 1));
        let condition = ["true || false", "1 < 2", "false == true"][case % 3];
        writeln!(
            text,
            "macro_rules! inner{case} {{ ($a:expr, $b:expr, $c:expr, $p:expr) => {{{{
                {variables}
                let pipeline = disruptor_pipeline::disruptor! {{ event: u8; {stages} < {chain} > }};
                pipeline.run(|producer| producer.publish(|_| ())).map(drop).unwrap();
                {checks}
            }}}} }}
            macro_rules! outer{case} {{ ($a:expr, $b:expr) => {{ inner{case}!($a, $b, {nested}, {condition}) }} }}
            outer{case}!({a}, {b});"
        )
        .unwrap();
    }
    text + "}\n"
}
