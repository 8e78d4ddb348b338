//! One program for each release, which uses that release's API in the ways that break most easily. They must keep compiling and
//! running unchanged. `make check` compiles them.

/// Builds each struct from all of its fields, without `..`.
macro_rules! full_literals {
    ($($type:ty { $($field:tt),* })*) => {$(
        const _: () = {
            type Struct = $type;
            let _: fn(Struct) -> Struct = |_value| Struct { $($field: _value.$field),* };
        };
    )*};
}

/// Matches each enum on all of its variants and their fields, without a wildcard.
macro_rules! exhaustive_matches {
    ($($type:ty { $($variant:ident { $($field:tt),* }),* })*) => {$(
        const _: () = {
            type Enum = $type;
            let _: fn(Enum) = |value| match value { $(Enum::$variant { $($field: _),* } => {})* };
        };
    )*};
}

/// Asserts auto traits, which a change to a private field can remove.
macro_rules! implements {
    ($first:ident $(+ $bound:tt)*: $($type:ty),*) => {
        const _: () = {
            const fn requires<T: $first $(+ $bound)*>() {}
            $(requires::<$type>();)*
        };
    };
}

mod at_0_1_10;
mod at_0_1_11;
mod at_0_1_12;
mod at_0_1_3;
mod at_0_1_5;
mod at_0_1_6;
mod at_0_1_7;
mod at_0_1_8;
mod at_0_1_9;
mod at_2b37cc0;
mod at_49fecbd;
mod at_9499897;
mod at_9ff9579;
mod at_d5c9ecd;
