//! Checks the connections of a *newcomer*: a node that has a ticket to join, and that no member has admitted yet.
//!
//! A newcomer dials as a member does. If it is dialed, it checks the dialer's certificate against the ticket's cluster,
//! and replies [`AdmissionRefusal::NotJoined`]. The two then swap roles, so the ticket goes through the usual checks,
//! and only a member sees its proof.
//!
//! A newcomer cannot yet tell a revoked member from a valid one. But the proof is useless to the dialer, as it names
//! both ends of the channel.

use futures::future::{BoxFuture, ready};

use crate::ids::NodeId;
use crate::membership::gate::{GateBackend, MemberGate, check_hello};
use crate::membership::hello::{AdmissionRefusal, Credential, Hello, HelloReply};
use crate::transport::gate::{self, AdmissionGate, GateResponse};

/// Requests admission, whichever side has dialed. Never admits another newcomer.
pub struct NewcomerGate<S>(MemberGate<S>);

impl<S: GateBackend> NewcomerGate<S> {
    pub fn new(state: S) -> NewcomerGate<S> {
        NewcomerGate(MemberGate::new(state))
    }

    fn require_member(&self, remote: NodeId, hello: &[u8]) -> Result<(), AdmissionRefusal> {
        let hello = Hello::decode(hello)?;
        if !matches!(hello.credential, Credential::Member(_)) {
            return Err(AdmissionRefusal::NotAMember);
        }
        let state = &self.0.state;
        check_hello(&state.view(), state.now(), remote, &hello).map(drop)
    }
}

impl<S: GateBackend> AdmissionGate for NewcomerGate<S> {
    fn hello(&self, remote: NodeId) -> Vec<u8> {
        self.0.hello(remote)
    }

    /// Replies `NotJoined` to a member, but keeps the connection (`admit`) so that the roles can be swapped.
    fn respond(&self, remote: NodeId, hello: &[u8]) -> BoxFuture<'_, GateResponse> {
        let checked = self.require_member(remote, hello);
        let admit = checked.is_ok();
        let reply =
            HelloReply::Refused(checked.err().unwrap_or(AdmissionRefusal::NotJoined)).encode();
        Box::pin(ready(GateResponse { reply, admit }))
    }

    fn accept(&self, remote: NodeId, reply: &[u8]) -> Result<(), gate::RefusalReason> {
        self.0.accept(remote, reply)
    }

    fn is_newcomer(&self) -> bool {
        true
    }
}
