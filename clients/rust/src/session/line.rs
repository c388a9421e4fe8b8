//! One stream of the session, from its connection and token to its end.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use super::copies::{self, Accepted};
use super::{Core, Session};
use crate::error::Error;
use crate::fallback::Requests;
use crate::flight::locked;
use crate::link::{Connection, LOGIN_EXPIRED, Link, is_from_stray, with_token};
use crate::login::{Login, Token};
use crate::machine::{Event, FEWEST_MEMBERS, Need, Routing};
use crate::pb::holdfast::Reason;
use crate::pb::holdfast::session_response::Response;
use crate::route::silent;

/// The trailer by which a member asks for the next Attach on the same connection.
const ATTACH_HERE: &str = "holdfast-attach-here";
const CAN_MOVE: &str = "holdfast-can-move";
/// The least time for connecting, and for a member to accept the call. Other attempts run meanwhile.
const MIN_ATTEMPT_TIME: Duration = Duration::from_secs(5);
/// Up to this, an attempt has half of the TTL. When a member fails, its clients queue at the others, and must keep their turns.
const MAX_ATTEMPT_TIME: Duration = Duration::from_secs(20);
/// The time for connecting without holds. After an outage, a whole fleet waits in the members' queues. If each client
/// gave up before its turn, the members would serve only connections that are about to close.
const PATIENT_ATTEMPT_TIME: Duration = Duration::from_secs(60);
/// For the TTL divided by this, a session waits for a new token before it attaches with its old one.
const LOGIN_WAIT: u32 = 20;

/// A stream that is ready for its first message.
pub(super) struct Line {
    pub endpoint: usize,
    /// Whether its token cannot enter requests.
    pub only_keeps: bool,
    need: Need,
    link: Link,
    token: Token,
    /// The call, if a member has accepted it already.
    accepted: Option<Accepted>,
    /// Whether the stream before it has failed on the same connection.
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
    /// The connection of the attached stream, even while that is slow.
    pub present: Option<Arc<Connection>>,
    /// The connection that the next stream uses again.
    pub kept: Option<Arc<Connection>>,
    /// An idle connection to the endpoint that has the next turn.
    pub spare: Option<Arc<Connection>>,
}

impl Session {
    /// One attempt of the search.
    pub(super) async fn prepare(
        self: &Arc<Self>,
        endpoint: usize,
        need: Need,
    ) -> Result<Line, Error> {
        let connected = self.connect_line(endpoint, need).await;
        let (connection, is_repeated) = connected.map_err(|it| Error::from_status(&it))?;
        let own = self.core().lines.login.clone().filter(|_| need != Need::Open);
        let link = Link { connection, login: own.or_else(|| self.login()) };
        let mut line = Line {
            endpoint,
            only_keeps: false,
            need,
            link,
            token: None,
            accepted: None,
            is_repeated,
            was_attached: false,
        };
        match self.make_ready(&mut line, need).await {
            Ok(()) => Ok(line),
            Err(status) if need == Need::Login => Err(Error::from_status(&status)),
            Err(status) => Err(self.end_line(&line, &status)),
        }
    }

    pub(super) fn attempt_time(&self) -> Duration {
        let settings = &self.setup.settings;
        settings.patience().max((settings.ttl / 2).clamp(MIN_ATTEMPT_TIME, MAX_ATTEMPT_TIME))
    }

    /// Also returns whether the connection was kept from a stream that has failed.
    async fn connect_line(
        self: &Arc<Self>,
        endpoint: usize,
        need: Need,
    ) -> Result<(Arc<Connection>, bool), Status> {
        let urls = self.urls();
        let url = &urls[endpoint % urls.len()];
        let present = self.core().lines.present.clone();
        let kept = self.core().lines.kept.take().filter(|it| it.url == *url);
        let except = match (need, present, kept) {
            (Need::Login, Some(present), _) if !present.is_spent() => return Ok((present, false)),
            (Need::Move, Some(present), _) => (present.url == *url).then_some(present.address),
            (_, _, Some(kept)) => return Ok((kept, true)),
            _ => None,
        };
        let mut limit = self.attempt_time();
        if self.core().machine.is_patient() {
            limit = limit.max(PATIENT_ATTEMPT_TIME);
        }
        let connected = timeout(limit, self.spare_or_new(url, except));
        Ok((connected.await.map_err(|_| silent())??, false))
    }

    async fn make_ready(&self, line: &mut Line, need: Need) -> Result<(), Status> {
        (line.token, line.only_keeps) = self.choose_token(&line.link, need).await?;
        // A stream that works is left only for a member that has a leader and room for the session.
        if need == Need::Move {
            let call = Accepted::open(&line.link.connection, self.metadata(&line.token), None);
            line.accepted = Some(timeout(self.attempt_time(), call).await.map_err(|_| silent())??);
        }
        Ok(())
    }

    /// Prefers the session's own token, and also returns whether that only keeps the session.
    async fn choose_token(&self, link: &Link, need: Need) -> Result<(Token, bool), Status> {
        if let (Need::Login, Some(login)) = (need, &link.login) {
            login.switch(&link.connection).await?;
        }
        let own = self.core().lines.token.clone();
        let Some(own) = own.filter(|_| !matches!(need, Need::Open | Need::Login)) else {
            return Ok((link.token().await?, false));
        };
        let Some(refused_at) = self.core().lines.refused_at else { return Ok((own, false)) };
        let deadline = refused_at + self.setup.settings.ttl / LOGIN_WAIT;
        // If this fails, the requests that need a login repeat it, and get its error.
        if Instant::now() < deadline
            && let Ok(Ok(new)) = timeout_at(deadline, link.token()).await
        {
            return Ok((new, false));
        }
        Ok((own, true))
    }

    fn metadata(&self, token: &Token) -> MetadataMap {
        let mut metadata = with_token(MetadataMap::new(), token);
        if self.count_addresses() > 1 {
            metadata.insert(CAN_MOVE, AsciiMetadataValue::from_static("1"));
        }
        metadata
    }

    /// Passes on the member's messages until the stream ends.
    pub(super) async fn stream(&self, attempt: u64, mut line: Box<Line>, requests: Requests) {
        let error = match self.converse(attempt, &mut line, requests).await {
            Err(status) => self.end_line(&line, &status),
            Ok(()) => Error::Unavailable("the member has ended the stream".to_owned()),
        };
        if self.core().lines.kept.is_some() {
            // Its member still serves, so this client is in no crowd.
            self.step_routing(
                &mut self.core(),
                Routing::Spread { attempt, spread: Duration::ZERO },
            );
        }
        self.handle(Event::Failed(attempt, error));
    }

    async fn converse(
        &self,
        attempt: u64,
        line: &mut Line,
        requests: Requests,
    ) -> Result<(), Status> {
        let metadata = self.metadata(&line.token);
        let sends_attach = line.need != Need::Open && !self.fallback.is_played();
        let mut responses = match line.accepted.take() {
            Some(call) => call.continue_with(requests),
            None if sends_attach && self.count_addresses() < FEWEST_MEMBERS => {
                copies::attach(&line.link.connection, metadata, requests, self.setup.settings.ttl)
                    .await?
            }
            None => self.fallback.open(&line.link, metadata, requests).await?,
        };
        while let Some(message) = responses.next().await {
            let message = message?;
            let mut core = self.core();
            if let Some(asked) = message.r#move {
                self.step_routing(
                    &mut core,
                    Routing::Move { attempt, is_stopping: asked.stopping },
                );
            }
            if let Some(asked) = message.keep_spare {
                let spread = Duration::from_millis(asked.spread_ms.into());
                self.step_routing(&mut core, Routing::Spread { attempt, spread });
                self.wants_spare.notify_one();
            }
            if let Some(asked) = message.stay {
                self.step_routing(&mut core, Routing::Stay { attempt, is_needed: asked.needed });
            }
            // A message of a later release is empty here.
            let Some(response) = message.response else { continue };
            let confirms = matches!(response, Response::Attached(_) | Response::Renewed(_));
            self.step(&mut core, Event::Received(attempt, response));
            let is_attached = core.change.is_none() && core.machine.status().endpoint.is_some();
            if confirms && is_attached && self.link.borrow().is_none() {
                self.adopt(&mut core, line);
            }
        }
        Ok(())
    }

    /// Records that the session is attached on this line, or that its late answer has come.
    fn adopt(&self, core: &mut Core, line: &mut Line) {
        line.was_attached = true;
        core.search.turn = line.endpoint + 1;
        core.lines.present = Some(line.link.connection.clone());
        if !line.only_keeps {
            let is_remembered = line.link.login.is_some() && !self.fallback.is_played();
            core.lines.login = line.link.login.clone();
            core.lines.token = is_remembered.then(|| line.token.clone());
            core.lines.refused_at = None;
        }
        self.link.send_replace(Some(line.link.clone()));
        locked(&self.calls).endpoint = line.endpoint;
        self.route.end_inquiry();
        self.route.close_unused();
    }

    /// Draws the consequences for the next line, and returns the error for the machine.
    fn end_line(&self, line: &Line, status: &Status) -> Error {
        let mut core = self.core();
        let is_expired = line.link.forget(&line.token, status) || status.message() == LOGIN_EXPIRED;
        if is_expired && core.lines.token.as_ref() == Some(&line.token) {
            core.lines.refused_at = Some(Instant::now());
            core.lines.token.take_if(|_| !line.was_attached);
        }
        // An expired login is no reason to leave a member that answers: the next one may be silent.
        let may_stay =
            is_expired || is_from_stray(status) || status.metadata().contains_key(ATTACH_HERE);
        if may_stay && (line.was_attached || !line.is_repeated) {
            core.lines.kept = Some(line.link.connection.clone());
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
        if core.lines.kept.is_some() || error.reason() == Reason::SessionEnded {
            core.search.turn = line.endpoint;
        }
        error
    }
}
