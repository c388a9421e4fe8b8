//! One attempt of the session, from its connection and token to the end of its stream.

use std::sync::Arc;

use futures::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use super::{Checked, Core, Session};
use crate::error::{CLUSTER, Error};
use crate::flight::locked;
use crate::link::{Connection, LOGIN_EXPIRED, Link, for_stream};
use crate::login::{Login, Token};
use crate::machine::{Event, Need};
use crate::pb::holdfast::session_response::Response;
use crate::pb::holdfast::{Reason, SessionRequest, SessionResponse};
use crate::route::Purpose;

const SESSION: &str = "/holdfast.v1.Locks/Session";
/// The trailer by which a member asks for the next Attach on the same connection.
const ATTACH_HERE: &str = "holdfast-attach-here";
const CAN_MOVE: &str = "holdfast-can-move";
/// Lets the member replace the TTL of Open by its own default.
const DEFAULT_TTL: &str = "holdfast-default-ttl";
/// For the TTL divided by this, a session waits for a new token before it attaches with its old one.
const LOGIN_WAIT: u32 = 20;

/// The messages that the machine sends on the stream of one attempt.
pub(super) type Requests = mpsc::UnboundedReceiver<SessionRequest>;

/// An attempt that the machine has ordered.
pub(super) struct Attempt {
    pub id: u64,
    pub endpoint: usize,
    pub need: Need,
    pub is_for_preferred: bool,
    pub checked: Arc<Checked>,
}

/// An attempt that has a connection.
struct Line {
    id: u64,
    endpoint: usize,
    need: Need,
    link: Link,
    token: Token,
    /// Whether it needs no login, so that its connection may not have been asked for the cluster.
    only_attaches: bool,
    /// Whether the attempt before it has failed on the same connection.
    is_repeated: bool,
    was_attached: bool,
}

/// What one line leaves for the next.
#[derive(Default)]
pub(super) struct Lines {
    /// That of the user who has opened the session.
    pub login: Option<Login>,
    /// The token with which the session was last attached. The cluster remembers it, so it keeps the session even when
    /// it is refused for all else.
    pub token: Option<Token>,
    refused_at: Option<Instant>,
    /// The attempt and the connection of the attached stream, even while that is late.
    pub present: Option<(u64, Arc<Connection>)>,
    /// The connection that the next attempt uses again.
    pub kept: Option<Kept>,
}

pub(super) struct Kept {
    connection: Arc<Connection>,
    /// Whether a member of the client's cluster has answered on it, so that it may carry a password.
    is_verified: bool,
}

impl Session {
    /// Passes the attempt's progress and messages to the machine, until it fails or is aborted.
    pub(super) async fn run_attempt(self: &Arc<Self>, attempt: Attempt, requests: Requests) {
        tokio::select! {
            biased;
            () = self.run_line(&attempt, requests) => {}
            never = self.run_checks(attempt.id, attempt.endpoint, &attempt.checked) => match never {},
        }
    }

    async fn run_line(self: &Arc<Self>, attempt: &Attempt, requests: Requests) {
        let Attempt { id, need, .. } = *attempt;
        let mut line = match Box::pin(self.connect_line(attempt)).await {
            Ok(line) => line,
            Err(status) => return self.handle(Event::Failed(id, Error::from_status(&status))),
        };
        attempt.checked.connection.send_replace(Some(line.link.connection.clone()));
        let event = match self.choose_token(&mut line).await {
            // The present stream keeps its connection.
            Err(status) if need == Need::Login => Event::Failed(id, Error::from_status(&status)),
            Err(status) => self.end_line(&line, &status),
            Ok(()) => {
                let ended = || Status::unavailable("the member has ended the stream");
                let status = self.converse(&mut line, requests).await.err();
                self.end_line(&line, &status.unwrap_or_else(ended))
            }
        };
        self.handle(event);
    }

    async fn connect_line(self: &Arc<Self>, attempt: &Attempt) -> Result<Line, Status> {
        let Attempt { id, endpoint, need, is_for_preferred, .. } = *attempt;
        let urls = self.urls();
        let url = &urls[endpoint % urls.len()];
        let (login, token, present, kept) = {
            let lines = &mut self.core().lines;
            let own = lines.login.clone().filter(|_| need != Need::Open);
            let login = own.or_else(|| self.login());
            let token = match (need, &login) {
                (Need::Open | Need::Login, _) => None,
                (_, None) => Some(None),
                (_, Some(_)) => lines.token.clone().filter(|_| lines.refused_at.is_none()),
            };
            let fits = |it: &Kept| it.connection.url == *url && (it.is_verified || token.is_some());
            let kept = lines.kept.take().filter(|it| fits(it) && !is_for_preferred);
            (login, token, lines.present.clone().map(|(_, it)| it), kept)
        };
        let only_attaches = token.is_some();
        let connect = |except| {
            self.connect(
                url,
                Purpose::Session { attempt: id, except, is_for_preferred, only_attaches },
            )
        };
        let (connection, is_repeated) = match (need, present, kept) {
            (Need::Login, Some(present), _) if !present.is_spent() => (present, false),
            (Need::Move, Some(present), _) => {
                (connect((present.url == *url).then_some(present.address)).await?, false)
            }
            (_, _, Some(kept)) => (kept.connection, true),
            _ => (connect(None).await?, false),
        };
        self.note_address(id, connection.address);
        Ok(Line {
            id,
            endpoint,
            need,
            link: Link { connection, login },
            token: token.flatten(),
            only_attaches,
            is_repeated,
            was_attached: false,
        })
    }

    /// Logs in if the line needs that. If the login is slow, the session's own token still keeps the session.
    async fn choose_token(&self, line: &mut Line) -> Result<(), Status> {
        let need = line.need;
        if line.only_attaches {
            return Ok(());
        }
        if let (Need::Login, Some(login)) = (need, &line.link.login) {
            login.switch(&line.link.connection).await?;
        }
        let refused = {
            let lines = &self.core().lines;
            lines.token.clone().zip(lines.refused_at)
        };
        let Some((own, refused_at)) =
            refused.filter(|_| need == Need::Attach || need.is_voluntary())
        else {
            line.token = line.link.token().await?;
            return Ok(());
        };
        let deadline = refused_at + self.ttl() / LOGIN_WAIT;
        line.token = own;
        // If this fails, the old token may still attach. After its refusal, the login is repeated.
        if Instant::now() < deadline
            && let Ok(Ok(new)) = timeout_at(deadline, line.link.token()).await
        {
            line.token = new;
        }
        Ok(())
    }

    fn metadata(&self, token: &Token) -> MetadataMap {
        let mut metadata = for_stream(token);
        if self.count_addresses() > 1 {
            metadata.insert(CAN_MOVE, AsciiMetadataValue::from_static("1"));
        }
        if self.setup.has_default_ttl {
            metadata.insert(DEFAULT_TTL, AsciiMetadataValue::from_static("1"));
        }
        metadata
    }

    fn offer(&self, line: &Line) {
        let mut core = self.core();
        core.machine.set_cluster(self.route.home());
        self.step_search(&mut core, Event::Connected(line.id));
    }

    async fn converse(&self, line: &mut Line, mut requests: Requests) -> Result<(), Status> {
        let requests = stream::poll_fn(move |context| requests.poll_recv(context));
        let metadata = self.metadata(&line.token);
        let opening = line.link.connection.streaming::<_, SessionResponse>(
            SESSION,
            metadata,
            requests.boxed(),
        );
        let mut responses = if line.need.is_voluntary() {
            // A stream that works is left only for a member that has a leader and room for the session.
            let responses = opening.await?;
            self.offer(line);
            responses
        } else {
            self.offer(line);
            opening.await?
        };
        while let Some(message) = responses.next().await {
            let (response, mut core) = (message?.response, self.core());
            // The messages of a later release are empty here too.
            let Some(response) = response else {
                self.step(&mut core, Event::Heartbeat(line.id));
                continue;
            };
            if let Response::Move(_) = response {
                self.step_search(&mut core, Event::Stopping(line.id));
                continue;
            }
            let confirms = matches!(response, Response::Attached(_) | Response::Renewed(_));
            if confirms {
                core.machine.set_away(self.is_away(&line.link.connection));
            }
            self.step(&mut core, Event::Received(line.id, response));
            let is_present = core.machine.stream_id() == Some(line.id);
            let is_attached = is_present && core.machine.status().endpoint.is_some();
            if confirms && is_attached && self.link.borrow().is_none() {
                self.adopt(&mut core, line);
            }
        }
        Ok(())
    }

    /// Records that the session is attached on this line, or that its late answer has come.
    fn adopt(&self, core: &mut Core, line: &mut Line) {
        line.was_attached = true;
        core.lines.present = Some((line.id, line.link.connection.clone()));
        core.lines.kept = None;
        core.lines.login = line.link.login.clone();
        core.lines.token = line.link.login.is_some().then(|| line.token.clone());
        core.lines.refused_at = None;
        if let Some(login) = &line.link.login {
            login.set_patience(core.machine.ttl());
        }
        self.link.send_replace(Some(line.link.clone()));
        core.report_link = Some(line.link.clone());
        locked(&self.calls).endpoint = line.endpoint;
        self.route.end_inquiry();
        self.route.close_unused();
    }

    /// Draws the consequences for the next line, and returns the event for the machine.
    fn end_line(self: &Arc<Self>, line: &Line, status: &Status) -> Event {
        let connection = &line.link.connection;
        let stray = status.metadata().get(CLUSTER).and_then(|name| name.to_str().ok());
        let is_refused = status.metadata().contains_key("holdfast-reason");
        if let Some(name) = stray.or(is_refused.then_some(&connection.cluster))
            && !line.is_repeated
        {
            // The status itself is the failure.
            _ = self.admit(connection, name);
        }
        let mut core = self.core();
        let is_expired = line.link.forget(&line.token, status) || status.message() == LOGIN_EXPIRED;
        if is_expired && core.lines.token.as_ref() == Some(&line.token) {
            core.lines.refused_at = Some(Instant::now());
            core.lines.token.take_if(|_| !line.was_attached);
        }
        let user = self.login().map(|login| login.user);
        let is_former =
            line.link.login.as_ref().is_some_and(|own| Some(&own.user) != user.as_ref());
        let error = match Error::from_status(status) {
            _ if is_expired => Error::Unavailable(LOGIN_EXPIRED.to_owned()),
            // The application has replaced the session's user.
            Error::Unauthenticated(text) | Error::Denied(text) if is_former => {
                Error::refusal(Reason::SessionEnded, &text)
            }
            error => error,
        };
        // An expired login is no reason to leave a member that answers: the next one may be silent.
        let may_stay = is_expired || stray.is_some() || status.metadata().contains_key(ATTACH_HERE);
        let may_repeat = !line.is_repeated && line.need != Need::Return;
        if may_stay && (line.was_attached || may_repeat) {
            let is_verified = stray.is_none() || !line.only_attaches;
            core.lines.kept = Some(Kept { connection: connection.clone(), is_verified });
            return Event::Moved(line.id, error);
        }
        if error.reason() == Reason::NoLeader && (line.was_attached || !line.need.is_voluntary()) {
            self.keep_leaderless(connection);
        }
        Event::Failed(line.id, error)
    }
}
