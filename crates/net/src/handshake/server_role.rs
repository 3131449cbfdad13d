//! How a page server stands among several, and whom it sends elsewhere.

use plurix_wire::ClusterId;
use plurix_wire::handshake::ClientKind;

/// What those who connect are told.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerRole {
    /// All of them, itself included; none if it is alone.
    pub servers: Vec<String>,
    /// If it does not lead: who does, as far as it knows.
    pub redirect: Option<Option<String>>,
    /// It only votes.
    pub is_witness: bool,
}

impl ServerRole {
    /// Who leads, as far as this server of `cluster` knows, if the caller has come to the wrong one.
    pub(super) fn redirect_for(
        &self,
        caller: ClientKind,
        cluster: ClusterId,
    ) -> Option<Option<String>> {
        let can_serve = match caller {
            ClientKind::Station => false,
            ClientKind::Server => true,
            ClientKind::Reader => cluster != ClusterId::default() && !self.is_witness,
        };
        self.redirect.clone().filter(|_| !can_serve)
    }
}
