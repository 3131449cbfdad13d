//! Kinds of things that have names: each is written down once, in the group that it belongs to.

/// Declares an enum without data. Each variant has a name, and each group is a list of its variants.
macro_rules! named {
    (
        $(#[$meta:meta])*
        $vis:vis enum $type:ident {
            $(
                $(#[$join_group:meta])*
                $group:ident {
                    $($(#[$what:meta])+ $variant:ident = $name:literal,)+
                }
            )+
        }
    ) => {
        $(#[$meta])*
        $vis enum $type {
            $($($(#[$what])+ $variant,)+)+
        }

        impl $type {
            $($(#[$join_group])* $vis const $group: &[Self] = &[$(Self::$variant),+];)+

            /// Its name.
            #[must_use]
            $vis const fn name(self) -> &'static str {
                match self {
                    $($(Self::$variant => $name,)+)+
                }
            }
        }
    };
}
pub(crate) use named;
