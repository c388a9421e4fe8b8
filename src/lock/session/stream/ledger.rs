//! What a client has sent and received on its stream, so that the stream can continue at the next leader.
//!
//! That leader reports on all requests, as after an Attach. The commands of the former leader cannot take effect later, so
//! the report is final. The ledger passes on what is news to the client, and then repeats the commands that have had no effect.
//!
//! Invariant: the client receives nothing that one leader could not have sent. Where the report does not show the answer to
//! a command, the stream cannot continue, and the client has to attach.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use foldhash::HashMap;

use holdfast_base::mutant;
use holdfast_messages::pb::holdfastpb::session_request::{Attach, Enter, Leave, Ping, Request};
use holdfast_messages::pb::holdfastpb::session_response::lost::Cause;
use holdfast_messages::pb::holdfastpb::session_response::refused::Command;
use holdfast_messages::pb::holdfastpb::session_response::{Asked, Left, Lost, Response};

/// The memory of an Enter, apart from its names, values and label.
const ENTER_BYTES: usize = 192;
/// `placed` shrinks when it has room for this many times its requests, unless it is small.
const SHRINK_FACTOR: usize = 8;
/// A client with more places counts as a holder, so that no answer causes a long search.
const MAX_SEARCHED_PLACES: usize = 16;

#[derive(Default)]
pub(super) struct Ledger {
    phase: Phase,
    /// The requests that the client believes to have places, and whether they are granted.
    placed: HashMap<u64, bool>,
    /// How many of those wait.
    waiting: usize,
    /// The latest request to release of each, and whether the present leader is about to repeat it.
    asked: BTreeMap<u64, (Asked, bool)>,
    /// The commands that are not answered. Enters are numbered as they arrive.
    enters: BTreeMap<u64, (u64, Enter)>,
    leaves: BTreeSet<u64>,
    relaxes: usize,
    ping: Option<u64>,
    received: u64,
    size_bytes: usize,
    /// What the leader gets before anything else from the client.
    repeated: VecDeque<Request>,
}

#[derive(Default)]
enum Phase {
    #[default]
    Silent,
    /// The first message, as long as there was no other in either direction.
    Beginning(Option<Request>),
    /// While the next leader reports, `named` has the requests so far.
    Attached { lease: i64, epoch: u64, named: Option<BTreeSet<u64>> },
    /// It ends with this leader, so nothing is noted any more.
    Ending,
}

impl Ledger {
    /// The memory of unanswered commands.
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// False only if the client holds no lock.
    pub fn may_hold(&self) -> bool {
        matches!(self.phase, Phase::Ending)
            || self.placed.len() > MAX_SEARCHED_PLACES
            || self.placed.values().any(|is_granted| *is_granted)
    }

    pub fn has_waiter(&self) -> bool {
        self.waiting > 0
    }

    pub fn is_beginning(&self) -> bool {
        matches!(self.phase, Phase::Beginning(_))
    }

    /// Whether all that the client has sent is answered.
    pub fn is_idle(&self) -> bool {
        let open = self.enters.len() + self.leaves.len() + self.relaxes;
        matches!(self.phase, Phase::Attached { .. }) && open == 0 && self.ping.is_none()
    }

    /// While this holds, the client's messages must wait.
    pub fn is_resuming(&self) -> bool {
        matches!(self.phase, Phase::Attached { named: Some(_), .. })
    }

    pub fn next_repeated(&mut self) -> Option<Request> {
        let next = self.repeated.pop_front()?;
        if self.repeated.is_empty() {
            self.repeated.shrink_to_fit();
        }
        Some(next)
    }

    pub fn end(&mut self) {
        *self = Ledger { phase: Phase::Ending, ..Ledger::default() };
    }

    pub fn on_request(&mut self, request: &Request) {
        match &mut self.phase {
            Phase::Silent => return self.phase = Phase::Beginning(Some(request.clone())),
            Phase::Beginning(first) => *first = None,
            Phase::Attached { .. } => {}
            Phase::Ending => return,
        }
        let is_new = |id| {
            !(self.placed.contains_key(id)
                || self.enters.contains_key(id)
                || self.leaves.contains(id))
        };
        match request {
            Request::Ping(ping) => self.ping = Some(ping.id),
            Request::Enter(enter) if is_new(&enter.id) => {
                self.received += 1;
                self.size_bytes += size_bytes(enter);
                self.enters.insert(enter.id, (self.received, enter.clone()));
            }
            Request::Leave(leave) if !self.leaves.contains(&leave.id) => {
                _ = self.leaves.insert(leave.id)
            }
            Request::Relax(_) => self.relaxes += 1,
            // Its answer may be lost.
            Request::Explain(_) => {}
            _ => self.end(),
        }
    }

    /// Adds what the client receives for `response` to `out`.
    pub fn on_response(&mut self, response: Response, out: &mut Vec<Response>) {
        let Phase::Attached { named: resuming @ Some(_), .. } = &mut self.phase else {
            return self.pass(response, out);
        };
        let (id, is_news) = match &response {
            Response::Queued(it) => (it.id, false),
            Response::Granted(it) => (it.id, self.placed.get(&it.id) == Some(&false)),
            Response::Lost(it) => (it.id, self.placed.contains_key(&it.id)),
            Response::Attached(attached) => {
                let named = resuming.take().unwrap_or_default();
                // The leader confirms grants in the order of their ids.
                return self.settle(
                    |id| named.contains(id) || attached.granted.binary_search(id).is_ok(),
                    out,
                );
            }
            _ => return self.pass(response, out),
        };
        resuming.get_or_insert_default().insert(id);
        if is_news || self.enters.contains_key(&id) {
            self.pass(response, out);
        }
    }

    fn pass(&mut self, response: Response, out: &mut Vec<Response>) {
        match &mut self.phase {
            Phase::Ending => return out.push(response),
            Phase::Beginning(first) => *first = None,
            _ => {}
        }
        match &response {
            Response::Attached(it) => {
                self.phase = Phase::Attached { lease: it.lease, epoch: it.epoch, named: None };
                self.placed.extend(it.granted.iter().map(|id| (*id, true)));
            }
            Response::Renewed(it) => self.ping = self.ping.filter(|ping| *ping != it.ping_id),
            Response::Queued(it) => self.place(it.id, Some(false)),
            Response::Granted(it) => self.place(it.id, Some(true)),
            Response::Busy(it) => self.place(it.id, None),
            Response::Lost(it) => self.place(it.id, None),
            Response::Left(it) => self.leave(it.id),
            Response::Refused(it) if it.command() == Command::Leave => self.leave(it.id),
            Response::Refused(it) if it.command() == Command::Enter => self.answer_enter(it.id),
            Response::Refused(_) | Response::Relaxed(_) => {
                self.relaxes = self.relaxes.saturating_sub(1)
            }
            Response::Asked(it) if self.placed.contains_key(&it.id) => {
                if self.asked.insert(it.id, (it.clone(), false)) == Some((it.clone(), true)) {
                    return;
                }
            }
            Response::Asked(_)
            | Response::Explained(_)
            | Response::Blocking(_)
            | Response::Closed(_)
            | Response::Move(_)
            | Response::KeepSpare(_)
            | Response::Stay(_) => {}
        }
        out.push(response);
    }

    fn answer_enter(&mut self, id: u64) {
        self.size_bytes -= self.enters.remove(&id).map_or(0, |(_, enter)| size_bytes(&enter));
    }

    fn place(&mut self, id: u64, is_granted: Option<bool>) {
        self.answer_enter(id);
        let was_granted = match is_granted {
            Some(is_granted) => self.placed.insert(id, is_granted),
            None => self.placed.remove(&id).inspect(|_| _ = self.asked.remove(&id)),
        };
        self.waiting += usize::from(is_granted == Some(false));
        self.waiting -= usize::from(was_granted == Some(false));
        if self.placed.capacity() > SHRINK_FACTOR * self.placed.len().max(SHRINK_FACTOR) {
            self.placed.shrink_to(2 * self.placed.len());
        }
    }

    fn leave(&mut self, id: u64) {
        self.leaves.remove(&id);
        self.place(id, None);
    }

    /// Prepares the first message for the next leader. Returns false if the stream cannot continue.
    pub fn resume(&mut self) -> bool {
        self.repeated = match &mut self.phase {
            Phase::Silent => VecDeque::new(),
            Phase::Beginning(Some(first)) => [first.clone()].into(),
            Phase::Attached { lease, epoch, named } if self.relaxes == 0 => {
                *named = Some(BTreeSet::new());
                self.asked.values_mut().for_each(|(_, is_repeated)| *is_repeated = true);
                let mut granted =
                    Vec::from_iter(self.placed.iter().filter(|(_, it)| **it).map(|(id, _)| *id));
                granted.sort_unstable();
                [Request::Attach(Attach { lease: *lease, epoch: *epoch, granted })].into()
            }
            _ => return false,
        };
        true
    }

    /// Ends the report of the next leader.
    fn settle(&mut self, has_places: impl Fn(&u64) -> bool, out: &mut Vec<Response>) {
        let gone = self.placed.keys().chain(&self.leaves).filter(|id| !has_places(id));
        for id in BTreeSet::from_iter(gone.copied()) {
            if self.leaves.contains(&id) {
                self.pass(Response::Left(Left { id }), out);
            } else {
                if mutant::is("resumed-without-loss") {
                    continue;
                }
                let (cause, reason) = (Cause::KeyDeleted.into(), "the key was deleted".to_owned());
                self.pass(Response::Lost(Lost { id, cause, reason, user: String::new() }), out);
            }
        }
        let enters = BTreeMap::from_iter(self.enters.values().cloned());
        self.repeated.extend(self.ping.map(|id| Request::Ping(Ping { id })));
        self.repeated.extend(
            self.leaves.iter().map(|id| Request::Leave(Leave { id: *id, exit_code: None })),
        );
        self.repeated.extend(enters.into_values().map(Request::Enter));
    }
}

fn size_bytes(enter: &Enter) -> usize {
    ENTER_BYTES
        + enter.label.len()
        + enter.wants.iter().map(|it| it.name.len() + it.value.len()).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_messages::pb::holdfastpb::session_request::{Close, Open, Relax};
    use holdfast_messages::pb::holdfastpb::session_response::{Attached, Granted, Queued};

    fn enter(id: u64) -> Request {
        Request::Enter(Enter { id, ..Enter::default() })
    }

    fn leave(id: u64) -> Request {
        Request::Leave(Leave { id, exit_code: None })
    }

    fn queued(id: u64) -> Response {
        Response::Queued(Queued { id, token: 1, obstacle: None })
    }

    fn granted(id: u64) -> Response {
        Response::Granted(Granted { id, ..Granted::default() })
    }

    fn attached(granted: &[u64]) -> Response {
        Response::Attached(Attached {
            lease: 7,
            epoch: 3,
            ttl_seconds: 10,
            granted: granted.to_vec(),
        })
    }

    fn exchange(
        ledger: &mut Ledger,
        requests: &[Request],
        responses: &[Response],
    ) -> Vec<Response> {
        let mut out = Vec::new();
        requests.iter().for_each(|it| ledger.on_request(it));
        responses.iter().for_each(|it| ledger.on_response(it.clone(), &mut out));
        out
    }

    fn opened() -> Ledger {
        let (mut ledger, open) = (Ledger::default(), Request::Open(Open::default()));
        ledger.on_request(&open);
        assert!(ledger.resume() && !ledger.is_resuming());
        assert_eq!(ledger.next_repeated(), Some(open));
        assert_eq!(exchange(&mut ledger, &[], &[attached(&[])]), [attached(&[])]);
        ledger
    }

    #[test]
    fn the_client_gets_only_news_and_the_leader_only_commands_without_effect() {
        let mut ledger = opened();
        let answers = [granted(1), granted(2), granted(3), granted(4), queued(5), queued(6)];
        exchange(&mut ledger, &[1, 2, 3, 4, 5, 6, 10, 9, 8, 7].map(enter), &answers);
        let ping = Request::Ping(Ping { id: 4 });
        exchange(&mut ledger, &[leave(3), leave(4), leave(8), ping.clone()], &[]);

        let asked = Response::Asked(Asked { id: 1, ..Asked::default() });
        exchange(&mut ledger, &[], std::slice::from_ref(&asked));

        // The first of two further leaders is lost during its report.
        assert!(ledger.resume());
        assert_eq!(exchange(&mut ledger, &[], &[queued(5), granted(6)]), [granted(6)]);
        assert!(ledger.resume());
        let attach = Attach { lease: 7, epoch: 3, granted: vec![1, 2, 3, 4, 6] };
        assert_eq!(
            [ledger.next_repeated(), ledger.next_repeated()],
            [Some(Request::Attach(attach)), None]
        );
        let news =
            exchange(&mut ledger, &[], &[queued(5), granted(6), queued(7), attached(&[1, 3])]);
        assert!(
            matches!(
                &news[..],
                [
                    Response::Queued(Queued { id: 7, .. }),
                    Response::Lost(Lost { id: 2, .. }),
                    Response::Left(Left { id: 4 }),
                    Response::Left(Left { id: 8 }),
                ]
            ),
            "{news:?}"
        );
        assert_eq!(ledger.repeated, [ping, leave(3), enter(10), enter(9)]);
        exchange(&mut ledger, &[], &[granted(9), granted(10)]);
        assert_eq!(ledger.size_bytes(), 0);
        assert_eq!(exchange(&mut ledger, &[], &[asked.clone(), asked.clone()]), [asked]);
    }

    #[test]
    fn a_stream_ends_if_the_state_cannot_show_an_answer() {
        for doubtful in
            [Request::Relax(Relax::default()), Request::Close(Close {}), enter(1), leave(1)]
        {
            let mut ledger = opened();
            exchange(&mut ledger, &[enter(1), leave(1), doubtful], &[]);
            assert!(!ledger.resume());
        }
    }
}
