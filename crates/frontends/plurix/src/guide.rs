//! Includes the chapters of `docs/guide` so that their examples are documentation tests. Examples
//! that join an external cluster are compiled but not run.

macro_rules! chapters {
    ($($name:ident: $file:literal,)*) => {
        $(
            #[doc = include_str!(concat!("../../../../docs/guide/", $file))]
            mod $name {}
        )*
    };
}

chapters! {
    first_program: "first-program.md",
    transactions: "transactions.md",
    collections: "collections.md",
    tasks: "activities.md",
    effects: "effects.md",
    teams: "teams.md",
    failure: "failure.md",
    deployment: "deployment.md",
    tuning: "tuning.md",
}
