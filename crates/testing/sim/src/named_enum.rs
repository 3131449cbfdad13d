//! A macro that declares an enum whose variants have display names and belong to groups.

/// Declares a fieldless enum with a `name` method, and one constant per group that lists the
/// group's variants.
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

            /// Returns the display name of the variant.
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
