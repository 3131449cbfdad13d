//! Includes the README and the chapters of `docs/guide` so that their examples are documentation
//! tests. Examples that join an external cluster are compiled but not run.

macro_rules! chapters {
    ($($name:ident: $file:literal,)*) => {
        $(
            #[doc = include_str!(concat!("../../../../docs/guide/", $file))]
            mod $name {}
        )*
    };
}

chapters! {
    readme: "../../README.md",
    first_program: "tutorial/first-program.md",
    transactions: "tutorial/transactions.md",
    collections: "tutorial/collections.md",
    tasks: "tutorial/tasks.md",
    outboxes: "tutorial/outboxes.md",
    teams: "tutorial/teams.md",
    deploy: "how-to/deploy.md",
}
