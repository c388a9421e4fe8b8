//! Flows, and the payer that each belongs to.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use super::Scheduler;
use super::priority::Priority;
use super::queue::{Class, ClassId, ClassPath};
use super::units::{Atomic, Nanos, Units};
use crate::budget::Account;
use crate::payer::{Payer, Standing};
use holdfast_base::sync::locked;

/// The work of one connection.
pub struct Flow {
    pub(super) scheduler: Arc<Scheduler>,
    pub(super) address: Box<str>,
    /// Weak, because a task may outlive its connection and must not keep the account open.
    account: Weak<Account>,
    pub(super) billing: Mutex<Billing>,
    /// The moving average of a step of its ordinary calls.
    pub(super) step_cost: Atomic<Nanos>,
    pub(super) priority: Mutex<Priority>,
    /// The sum of its permits for the log, granted or waiting.
    pub(super) writes: Atomic<Units>,
    /// The sum of its urgent permits beyond the log's limit.
    pub(super) overdrafts: Atomic<Units>,
}

/// The payer of a flow's latest call, and the classes that the flow is charged to.
#[derive(Clone)]
pub(super) struct Billing {
    pub payer: Payer,
    pub path: ClassPath,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FlowKey {
    address: Box<str>,
    /// Distinguishes connections with equal addresses. `None` for the flow that is found by its address.
    connection: Option<ClassId>,
}

impl Scheduler {
    /// A new flow for a connection to this member, even if another has the same `address`.
    ///
    /// Each change of its payer is passed to [`Account::set_payer`], which must not call the scheduler.
    pub fn connection_flow(self: &Arc<Self>, address: &str, account: &Arc<Account>) -> Arc<Flow> {
        let mut flows = locked(&self.flows);
        let key = FlowKey { address: address.into(), connection: Some(flows.next_id()) };
        flows.get_or_insert(key, |id| self.new_flow(id, address, Arc::downgrade(account)))
    }

    /// The flow for work without a connection to this member, such as the forwarded sessions of the client at `address`.
    /// Callers with equal addresses get the same flow.
    pub fn flow(self: &Arc<Self>, address: &str) -> Arc<Flow> {
        let key = FlowKey { address: address.into(), connection: None };
        locked(&self.flows).get_or_insert(key, |id| self.new_flow(id, address, Weak::new()))
    }

    fn new_flow(self: &Arc<Self>, id: ClassId, address: &str, account: Weak<Account>) -> Flow {
        let payer = Payer::default();
        let path =
            ClassPath { payer: self.class_of(&payer), flow: Arc::new(Class::new(id, self.now())) };
        Flow {
            scheduler: self.clone(),
            address: address.into(),
            account,
            billing: Mutex::new(Billing { payer, path }),
            step_cost: Atomic::default(),
            priority: Mutex::default(),
            writes: Atomic::default(),
            overdrafts: Atomic::default(),
        }
    }

    fn class_of(&self, payer: &Payer) -> Arc<Class> {
        locked(&self.payers).get_or_insert(payer.clone(), |id| Class::new(id, self.now()))
    }
}

impl Flow {
    pub(super) fn path(&self) -> ClassPath {
        locked(&self.billing).path.clone()
    }

    pub fn payer(&self) -> Payer {
        locked(&self.billing).payer.clone()
    }

    pub(super) fn set_payer(&self, name: &str, standing: Standing) {
        let mut billing = locked(&self.billing);
        if billing.payer.is(name, standing) {
            return;
        }
        billing.payer = Payer::new(name, standing);
        billing.path = ClassPath {
            payer: self.scheduler.class_of(&billing.payer),
            flow: Arc::new(billing.path.flow.for_another_parent()),
        };
        // Under the lock, so that concurrent calls leave the flow and the account with the same payer.
        if let Some(account) = self.account.upgrade() {
            account.set_payer(billing.payer.clone());
        }
    }

    /// Counts `cost` for the overload detector.
    pub(super) fn record_usage(&self, cost: Nanos) {
        let billing = locked(&self.billing);
        billing.path.payer.usage.add(cost);
        billing.path.flow.usage.add(cost);
    }
}

/// Values by key, as long as they are in use.
pub(super) struct Registry<K, T> {
    by_key: BTreeMap<K, Weak<T>>,
    last_id: ClassId,
    /// Unused keys are removed when there are this many keys.
    sweep_at: usize,
}

impl<K: Ord, T> Registry<K, T> {
    pub fn new() -> Self {
        Registry { by_key: BTreeMap::new(), last_id: ClassId::ROOT, sweep_at: 0 }
    }

    pub fn all(&self) -> Vec<Arc<T>> {
        self.by_key.values().filter_map(Weak::upgrade).collect()
    }

    fn next_id(&self) -> ClassId {
        self.last_id.successor()
    }

    fn get_or_insert(&mut self, key: K, make: impl FnOnce(ClassId) -> T) -> Arc<T> {
        if let Some(found) = self.by_key.get(&key).and_then(Weak::upgrade) {
            return found;
        }
        if self.by_key.len() >= self.sweep_at {
            self.by_key.retain(|_, value| value.strong_count() > 0);
            // Doubling keeps the amortized cost of a sweep constant.
            self.sweep_at = 2 * self.by_key.len();
        }
        self.last_id = self.next_id();
        let made = Arc::new(make(self.last_id));
        self.by_key.insert(key, Arc::downgrade(&made));
        made
    }
}
