//! The functions of C's math library. The platform's implementations aren't used, because their last digit
//! differs between machines. The common functions here are correctly rounded, as glibc's nearly always are.

use super::Table;
use crate::json::described;
use crate::meter::spend;
use crate::operators::negate;
use crate::value::{Str, Value};

fn number(value: &Value<'_>) -> Result<f64, String> {
    value.as_f64().ok_or_else(|| format!("{} number required", described(value)))
}

macro_rules! table {
    (
        of_input: $($unary:literal $f:expr),*;
        of_arguments: $($binary:literal $g:expr),*;
        tests: $($test:literal $h:expr),*;
        $($other:expr,)*
    ) => {&[
        $(($unary, 0, |input, _| Ok(($f)(number(&input)?).into())),)*
        $(($binary, 2, |_, arguments| Ok(($g)(number(&arguments[0])?, number(&arguments[1])?).into())),)*
        $(($test, 0, |input, _| Ok(input.as_f64().is_some_and($h).into())),)*
        $($other,)*
    ]};
}

pub(super) const TABLE: Table = table! {
    of_input:
        "floor" f64::floor, "ceil" f64::ceil, "round" f64::round, "trunc" f64::trunc, "fabs" f64::abs,
        "rint" f64::round_ties_even, "nearbyint" f64::round_ties_even, "sqrt" f64::sqrt, "cbrt" libm::cbrt,
        "exp" pxfm::f_exp, "exp2" pxfm::f_exp2, "exp10" pxfm::f_exp10, "expm1" libm::expm1,
        "log" pxfm::f_log, "log2" pxfm::f_log2, "log10" libm::log10, "log1p" libm::log1p, "logb" logb,
        "sin" pxfm::f_sin, "cos" pxfm::f_cos, "tan" pxfm::f_tan, "asin" pxfm::f_asin, "acos" pxfm::f_acos,
        "atan" pxfm::f_atan, "sinh" libm::sinh, "cosh" libm::cosh, "tanh" libm::tanh, "asinh" libm::asinh,
        "acosh" libm::acosh, "atanh" libm::atanh, "erf" libm::erf, "erfc" libm::erfc,
        "gamma" libm::lgamma, "lgamma" libm::lgamma, "tgamma" libm::tgamma,
        "j0" libm::j0, "j1" libm::j1, "y0" libm::y0, "y1" libm::y1,
        "significand" |x| libm::frexp(x).0 * 2.0, "ilogb" |x| f64::from(libm::ilogb(x)),
        "frexp" |x| pair(libm::frexp(x)), "modf" |x| pair(libm::modf(x)),
        "lgamma_r" |x| pair(libm::lgamma_r(x));
    of_arguments:
        "pow" pxfm::f_pow, "atan2" pxfm::f_atan2, "hypot" pxfm::f_hypot, "copysign" f64::copysign,
        "fmin" libm::fmin, "fmax" libm::fmax, "fdim" libm::fdim, "fmod" libm::fmod,
        "remainder" libm::remainder, "drem" libm::remainder,
        "nextafter" libm::nextafter, "nexttoward" libm::nextafter,
        "ldexp" scale, "scalbln" scale,
        "scalb" |x, y: f64| if y == y.trunc() { scale(x, y) } else { f64::NAN },
        "jn" |order, x| bessel(libm::jn, order, x), "yn" |order, x| bessel(libm::yn, order, x);
    tests:
        "isnan" f64::is_nan, "isinfinite" f64::is_infinite, "isnormal" f64::is_normal,
        "isfinite" |x| !x.is_infinite();
    ("fma", 3, |_, it| Ok(libm::fma(number(&it[0])?, number(&it[1])?, number(&it[2])?).into())),
    ("abs", 0, |input, _| if input.compare(&Value::Literal(Str::Borrowed("0"))).is_lt() {
        negate(&input)
    } else {
        Ok(input)
    }),
};

fn pair<'a>((first, second): (f64, impl Into<f64>)) -> Value<'a> {
    [first, second.into()].into_iter().collect()
}

/// Calls a Bessel function, and charges one operation per order, because the running time is proportional to
/// the order.
fn bessel(function: fn(i32, f64) -> f64, order: f64, x: f64) -> f64 {
    spend(order.abs() as usize).map_or(f64::NAN, |()| function(order as i32, x))
}

fn scale(number: f64, exponent: f64) -> f64 {
    libm::scalbn(number, exponent as i32)
}

fn logb(number: f64) -> f64 {
    match number {
        0.0 => f64::NEG_INFINITY,
        _ if number.is_finite() => libm::ilogb(number).into(),
        _ => number.abs(),
    }
}
