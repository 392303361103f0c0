//! A registry of open connections, through which those that are no longer trusted are ended.

use crate::connection::Revocation;
use std::sync::{Arc, Weak};

/// Open connections, each with what admitted it.
pub(crate) struct Sessions<T>(Vec<(Weak<Revocation>, T)>);

impl<T> Sessions<T> {
    pub(crate) fn new() -> Self {
        Sessions(Vec::new())
    }

    /// The entry lasts as long as the returned handle.
    pub(crate) fn add(&mut self, session: T) -> Arc<Revocation> {
        if self.0.len() == self.0.capacity() {
            self.revoke_if(|_| false);
            self.0.reserve(self.0.len());
        }
        let revocation = Arc::new(Revocation::default());
        self.0.push((Arc::downgrade(&revocation), session));
        revocation
    }

    /// Ends the matching connections, and drops the entries of closed ones.
    pub(crate) fn revoke_if(&mut self, is_untrusted: impl Fn(&T) -> bool) {
        self.0.retain(|(revocation, session)| {
            let Some(revocation) = revocation.upgrade() else { return false };
            let is_untrusted = is_untrusted(session);
            if is_untrusted {
                revocation.revoke();
            }
            !is_untrusted
        });
    }
}
