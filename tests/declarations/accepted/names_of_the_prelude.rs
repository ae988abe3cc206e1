//! Generated code also works without the prelude, and if user types shadow names from the prelude.

/// Puts the same declarations into both modules. They use full paths only.
macro_rules! declarations {
    () => {
        include!("every_kind_of_stage.rs");
    };
}

#[no_implicit_prelude]
mod without_prelude {
    use ::std::include;
    declarations!();
}

mod with_names_of_the_users {
    #![allow(dead_code, non_camel_case_types)]

    trait Fn {}
    trait FnMut {}
    trait FnOnce {}
    trait Sized {}
    trait Send {}
    trait Sync {}
    trait Copy {}
    trait Drop {}
    trait Clone {}
    trait Default {}
    trait Into {}
    trait Iterator {}
    struct Some;
    struct None;
    struct Ok;
    struct Err;
    struct Option;
    struct Result;
    struct Vec;
    struct Box;
    struct String;
    fn drop() {}

    declarations!();
}
