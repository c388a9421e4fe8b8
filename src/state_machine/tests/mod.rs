//! Tests of the machine as a whole.

mod age;
mod alarms;
mod annotations;
mod applied;
mod auth;
mod claims;
mod concurrency;
mod cost;
mod ended;
mod endings;
mod fuzz;
mod heap;
mod history;
mod history_classes;
mod locks;
mod model;
mod owners;
mod places;
mod ranges;
mod receipts;
mod replicas;
mod scrub;
mod semantics;
mod sessions;

use bytes::Bytes;

use super::testing::*;
use super::*;
use holdfast_base::types::{KeyRange, LeaseId, MemberId, Revision, Timestamp};
use holdfast_sled_store::{Batch, Engine, Memory};
