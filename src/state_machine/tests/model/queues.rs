//! The model of the queues of locks and elections.

use super::*;

/// The claims on queue keys. A key without a row has the claim of the call that created it.
#[derive(Clone, Default)]
pub struct Claims(pub BTreeMap<Bytes, BTreeSet<Claim>>);

impl Claims {
    fn of(&self, key: &Bytes) -> BTreeSet<Claim> {
        let creator = || BTreeSet::from([Claim::new(String::new(), 1).on_key(true)]);
        self.0.get(key).cloned().unwrap_or_else(creator)
    }

    /// Removes some claims; returns whether others are left.
    fn end(&mut self, key: &Bytes, ends: impl Fn(&Claim) -> bool) -> bool {
        let mut claims = self.of(key);
        claims.retain(|claim| !ends(claim));
        let any = !claims.is_empty();
        self.0.insert(key.clone(), claims);
        any
    }
}

impl Model {
    pub fn queue_command(
        &mut self,
        work: &mut Work,
        command: &Command,
    ) -> Result<Reply, Rejection> {
        Ok(match command {
            Command::Leave { key, create_revision, .. } => {
                let found =
                    work.pairs.get(key).is_some_and(|it| it.create_revision() == *create_revision);
                found.then(|| work.delete(key));
                Reply::Left(found)
            }
            Command::Unlock { key, .. } => {
                let named = parse_key(key).map(|(_, id)| id);
                let found = work.pairs.get(key).is_some_and(|it| Some(it.lease().0) == named);
                found.then(|| work.delete(key));
                Reply::Left(found)
            }
            Command::Join(join) => {
                let Join { name, lease, .. } = join;
                self.lease_exists(Some(*lease))?;
                let text = std::str::from_utf8(name).unwrap();
                let key = Bytes::from(format!("{text}/{}", lease.to_hex()));
                let first = head(&work.pairs, name);
                if join.only_if_free && first.is_some_and(|first| first.key() != key) {
                    return Ok(Reply::Busy);
                }
                let queued = self.enqueue(work, join, key.clone())?;
                if let Some(client) = &join.client {
                    let info = self.store_client(work, &queued, client, join.owns_lease);
                    if let Some(owner) = &join.owner {
                        info.owner = owner.clone();
                        work.effects.push(Effect::PlaceChanged { key: key.clone() });
                    }
                }
                // Random commands never reach the maximum number of claims.
                if let Some(claim) = &join.claim {
                    let mut claims =
                        if queued.created { BTreeSet::new() } else { work.claims.of(&key) };
                    claims.insert(claim.clone().on_key(queued.created));
                    work.claims.0.insert(key, claims);
                }
                Reply::Enqueued(queued)
            }
            Command::Release(Release { name, token, forced, .. }) => {
                let attached = |it: &Record| parse_key(it.key()).unwrap().1 == it.lease().0;
                let place = work.pairs.values().find(|it| {
                    it.create_revision() == *token
                        && parse_key(it.key()).is_some_and(|(lock_name, _)| lock_name == name)
                });
                let place = place.filter(|it| forced.is_some() || attached(it)).cloned();
                let Some(record) = place else { return Ok(Reply::Left(false)) };
                let info = work.places.get(record.key()).cloned();
                if let Some(Force { by, reason }) = forced {
                    work.forced.push(ForcedRelease {
                        name: name.clone(),
                        token: *token,
                        owner: info.as_ref().map_or(String::new(), |it| it.owner.clone()),
                        client: info.as_ref().map_or(String::new(), |it| it.client.clone()),
                        by: by.clone(),
                        reason: reason.clone(),
                        at: Timestamp(self.now),
                        releaser: None,
                        request: None,
                        label: String::new(),
                    });
                }
                self.delete_place(work, &Bytes::copy_from_slice(record.key()));
                Reply::Left(true)
            }
            Command::RequestRelease(ask) => {
                let first = head(&work.pairs, &ask.name);
                let first = first.filter(|it| ask.token == 0 || ask.token == it.create_revision());
                if let Some(first) = &first
                    && let Some(info) = work.places.get_mut(first.key())
                {
                    info.release_request = Some(ReleaseRequest {
                        by: ask.by.clone(),
                        reason: ask.reason.clone(),
                        at: Timestamp(self.now),
                        delivered: false,
                    });
                    work.effects
                        .push(Effect::PlaceChanged { key: Bytes::copy_from_slice(first.key()) });
                }
                Reply::ReleaseRequested(
                    first.map(|first| {
                        (Bytes::copy_from_slice(first.key()), first.create_revision())
                    }),
                )
            }
            Command::AckReleaseRequest { key, create_revision } => {
                let present = work.pairs.get(key);
                if present.is_some_and(|it| it.create_revision() == *create_revision) {
                    if let Some(asked) =
                        work.places.get_mut(key).and_then(|info| info.release_request.as_mut())
                    {
                        asked.delivered = true;
                    }
                    work.effects.push(Effect::PlaceChanged { key: key.clone() });
                }
                Reply::Done
            }
            Command::Proclaim(proclaim) => {
                let present = work.pairs.get(&proclaim.key).cloned();
                let leads = present.as_ref().is_some_and(|it| {
                    it.create_revision() == proclaim.create_revision
                        && parse_key(it.key()).is_some_and(|(name, _)| {
                            head(&work.pairs, &name).as_ref() == present.as_ref()
                        })
                });
                if !leads {
                    return Ok(Reply::Proclaimed(false));
                }
                self.lease_exists(Some(proclaim.lease).filter(|id| !id.is_none()))?;
                let (present, named) = (present.unwrap(), parse_key(&proclaim.key).unwrap().1);
                let lease_matches = proclaim.lease.is_none() || proclaim.lease == present.lease();
                let proclaimed = lease_matches && present.lease().0 == named;
                if proclaimed {
                    work.put(&Put {
                        key: proclaim.key.clone(),
                        value: Some(proclaim.value.clone()),
                        lease: None,
                        prev_kv: false,
                    });
                }
                Reply::Proclaimed(proclaimed)
            }
            Command::Withdraw { key, create_revision, claim } => {
                let present = work.pairs.get(key);
                if present.is_none_or(|it| it.create_revision() != *create_revision) {
                    Reply::Left(false)
                } else if work.claims.end(key, |it| it == claim) {
                    Reply::StillClaimed
                } else {
                    self.delete_place(work, key);
                    Reply::Left(true)
                }
            }
            Command::ReleaseHold(ReleaseHold { name, token, hold, .. }) => {
                let place = work.pairs.values().find(|it| {
                    it.create_revision() == *token
                        && parse_key(it.key()).is_some_and(|(queue_name, lease)| {
                            queue_name == name && lease == it.lease().0
                        })
                });
                let Some(key) = place.map(|it| Bytes::copy_from_slice(it.key())) else {
                    return Ok(Reply::Left(false));
                };
                if work.claims.end(&key, |it| it.hold == *hold) {
                    Reply::StillClaimed
                } else {
                    let release = Release::new(name.clone(), *token);
                    return self.command(work, &Command::Release(release));
                }
            }
            other => unreachable!("{other:?} is not a queue command"),
        })
    }

    fn enqueue(&self, work: &mut Work, join: &Join, key: Bytes) -> Result<Enqueued, Rejection> {
        let present = work.pairs.get(&key).cloned();
        if present.as_ref().is_some_and(|it| it.lease() != join.lease) {
            return Err(Rejection::Detached(join.lease));
        }
        let differs = present.as_ref().is_some_and(|it| it.value() != join.value);
        if present.is_none() || join.rewrite && differs {
            work.put(&Put {
                key: key.clone(),
                value: Some(join.value.clone()),
                lease: Some(join.lease),
                prev_kv: false,
            });
        }
        Ok(Enqueued {
            create_revision: work.pairs[&key].create_revision(),
            created: present.is_none(),
            first: head(&work.pairs, &join.name).unwrap().key() == key,
            lease_ttl_seconds: self.leases[&join.lease.0].ttl_seconds,
            key,
        })
    }

    /// Stores the client of a place.
    fn store_client<'w>(
        &self,
        work: &'w mut Work,
        queued: &Enqueued,
        client: &str,
        owns_lease: bool,
    ) -> &'w mut PlaceInfo {
        let now = Timestamp(self.now);
        let info = work.places.entry(queued.key.clone()).or_insert(PlaceInfo {
            owner: String::new(),
            client: String::new(),
            owns_lease,
            joined_at: now,
            granted_at: queued.first.then_some(now),
            release_request: None,
            registration: None,
            share: None,
            annotation: crate::Annotation::NONE,
        });
        info.client = client.to_owned();
        info
    }

    /// Deletes a place, and the lease that was created for it unless another key is attached to the lease.
    fn delete_place(&mut self, work: &mut Work, key: &Bytes) {
        let lease = work.pairs[key].lease();
        let owns_lease = work.places.get(key).is_some_and(|info| info.owns_lease)
            && parse_key(key).is_some_and(|(_, named)| named == lease.0);
        let attached_keys = work.pairs.values().filter(|it| it.lease() == lease).count();
        if owns_lease && attached_keys == 1 {
            self.end(work, &[lease.0]);
        } else {
            work.delete(key);
        }
    }
}
