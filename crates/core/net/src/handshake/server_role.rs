//! A page server's role in its cluster, which determines the clients that it redirects to the
//! leader.

use plurix_wire::ClusterId;
use plurix_wire::handshake::ClientKind;

/// The cluster state that a page server reports during the handshake.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerRole {
    /// The addresses of all page servers, including this one. Empty for a standalone server.
    pub servers: Vec<String>,
    /// `None` on the leader. Otherwise `Some(leader)`, with the leader's address if it is known.
    pub redirect: Option<Option<String>>,
    /// Whether this server is a witness, which votes but stores no pages.
    pub is_witness: bool,
}

impl ServerRole {
    /// Returns `Some(leader)` if `caller` must be redirected, or `None` if this server can serve
    /// it.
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
