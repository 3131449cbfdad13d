//! A macro that declares an enum whose variants belong to groups.

/// Declares a fieldless enum, and one constant per group that lists the group's variants.
macro_rules! grouped {
    (
        $(#[$meta:meta])*
        $vis:vis enum $type:ident {
            $($(#[$about:meta])* $group:ident { $($(#[$what:meta])+ $variant:ident,)+ })+
        }
    ) => {
        $(#[$meta])*
        $vis enum $type {
            $($($(#[$what])+ $variant,)+)+
        }

        impl $type {
            $($(#[$about])* $vis const $group: &[Self] = &[$(Self::$variant),+];)+
        }
    };
}
pub(crate) use grouped;
