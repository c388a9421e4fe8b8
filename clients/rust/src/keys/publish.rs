//! Keys that live as long as the client: they have the session's lease, and are written again in each new session.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use bytes::Bytes;

use super::{Keys, PUT, TXN, copied};
use crate::calls::Effect;
use crate::client::Client;
use crate::error::Error;
use crate::flight::locked;
use crate::machine::Event;
use crate::pb::etcd::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::pb::etcd::request_op::Request;
use crate::pb::etcd::{Compare, PutRequest, RequestOp, TxnRequest};
use crate::session::Session;

/// How often the client looks for keys that its present session does not have yet.
const REPUBLISH_PAUSE: Duration = Duration::from_millis(500);

pub(crate) struct Published {
    /// The latest write of each key.
    puts: Mutex<BTreeMap<Bytes, PutRequest>>,
    /// Held while such a key is written.
    turn: tokio::sync::Mutex<()>,
    republisher: Once,
}

impl Default for Published {
    fn default() -> Published {
        Published { puts: Mutex::default(), turn: ().into(), republisher: Once::new() }
    }
}

impl Client {
    /// Writes a key that lives as long as this client, such as the address of a service. The key ends with the
    /// session, and is written again in the next. Deleting or overwriting it through this client ends that.
    pub async fn publish(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<(), Error> {
        let (session, key, value) = (self.session()?, copied(key), copied(value));
        let _turn = session.published.turn.lock().await;
        self.ready().await?;
        let lease = attached_lease(session).ok_or_else(|| session.status.borrow().unavailable())?;
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        self.keys()?.call::<_, ()>(PUT, Effect::Writes, put.clone()).await?;
        locked(&session.published.puts).insert(key, put);
        session
            .published
            .republisher
            .call_once(|| drop(session.runtime.spawn(republish(session.clone()))));
        Ok(())
    }
}

impl Published {
    /// Runs a write, which ends the publication of its keys if it is applied or in doubt.
    pub(super) async fn overwrite<A>(
        &self,
        keys: &[Bytes],
        write: impl Future<Output = Result<A, Error>>,
        is_applied: fn(&A) -> bool,
    ) -> Result<A, Error> {
        if !keys.iter().any(|key| locked(&self.puts).contains_key(key)) {
            return write.await;
        }
        let _turn = self.turn.lock().await;
        let ended: Vec<_> =
            keys.iter().filter_map(|key| locked(&self.puts).remove_entry(key)).collect();
        let answer = write.await;
        if !answer.as_ref().map_or_else(Error::is_outcome_unknown, is_applied) {
            locked(&self.puts).extend(ended);
        }
        answer
    }
}

fn attached_lease(session: &Session) -> Option<i64> {
    let status = session.status.borrow();
    status.lease.filter(|_| status.endpoint.is_some()).map(|lease| lease.id)
}

async fn republish(session: Arc<Session>) {
    let (keys, mut reported) = (Keys { session: &session, holder: None }, None);
    while tokio::time::timeout(REPUBLISH_PAUSE, session.closing()).await.is_err() {
        session.handle(Event::Start);
        let _turn = session.published.turn.lock().await;
        let Some(lease) = attached_lease(&session) else { continue };
        let outdated = Vec::from_iter(
            locked(&session.published.puts).values().filter(|it| it.lease != lease).cloned(),
        );
        for old in outdated {
            let put = PutRequest { lease, ..old };
            match keys.call(TXN, Effect::Writes, unless_present(put.clone())).await {
                Ok(()) => _ = locked(&session.published.puts).insert(put.key.clone(), put),
                Err(error) if error.may_pass() => break,
                Err(error) if reported.as_ref() == Some(&error) => {}
                Err(error) => {
                    let key = String::from_utf8_lossy(&put.key);
                    let text = format_args!("cannot publish {key:?} again: {error}");
                    session.events.emit(log::Level::Warn, "unpublished", text);
                    reported = Some(error.clone());
                }
            }
        }
    }
}

/// With this condition, an attempt that takes effect late overwrites no newer value.
fn unless_present(put: PutRequest) -> TxnRequest {
    let is_missing = Compare {
        result: CompareResult::NotEqual.into(),
        target: CompareTarget::Lease.into(),
        key: put.key.clone(),
        target_union: Some(TargetUnion::Lease(put.lease)),
        ..Compare::default()
    };
    let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
    TxnRequest { compare: vec![is_missing], success, failure: Vec::new() }
}
