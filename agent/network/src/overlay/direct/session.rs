//! What is known of one neighbour, and what to send next. Pure.

use std::time::{Duration, Instant};

use coracle_apimachinery::metered;

/// First and longest pause between offers.
const OFFER_DELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);
const CHECK_ATTEMPTS: u8 = 4;
/// A direct route that fails sooner is followed by a pause.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// First and longest such pause.
const HOLD_DOWN: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(600));

/// Chosen at random by each side. Whoever repeats one has received it over the segment.
pub type Token = u64;

/// What neighbours send each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message {
    /// The sender would route directly. With its token.
    Offer(Token),
    /// So would the responder. With its own token and that of the offer.
    Accept(Token, Token),
    /// The sender routes directly now. With the receiver's token.
    Commit(Token),
    /// The sender has returned to VXLAN.
    Withdraw,
    /// Does the direct route still work? With the sender's token.
    Check(Token),
    /// It does. With the token of the check.
    Confirm(Token),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// No offer is sent or accepted before the session is due.
    Held,
    Offering {
        delay: Duration,
    },
    Direct {
        since: Instant,
        unanswered: u8,
    },
}

/// One neighbour.
#[derive(Debug)]
pub struct Session {
    token: Token,
    state: State,
    due: Instant,
    hold_down: Duration,
    /// One of the two nodes is metered.
    pub is_metered: bool,
    /// When the neighbour's last check arrived.
    checked: Option<Instant>,
}

impl Session {
    /// `is_direct`: an earlier process has left a direct route, which stays unless a check fails.
    pub fn new(is_direct: bool, token: Token, now: Instant) -> Self {
        let state = if is_direct {
            State::Direct { since: now, unanswered: 0 }
        } else {
            State::Offering { delay: OFFER_DELAY.0 }
        };
        Self { token, state, due: now + OFFER_DELAY.0, hold_down: Duration::ZERO, is_metered: false, checked: None }
    }

    pub fn is_direct(&self) -> bool {
        matches!(self.state, State::Direct { .. })
    }

    /// When [`Self::poll`] has something to do.
    pub fn due(&self) -> Instant {
        self.due
    }

    /// Returns the response.
    pub fn receive(&mut self, message: Message, now: Instant) -> Option<Message> {
        match (message, self.state) {
            (_, State::Held) => {}
            (Message::Offer(theirs), _) => return Some(Message::Accept(self.token, theirs)),
            (Message::Accept(theirs, ours), _) if ours == self.token => {
                self.switch(now);
                return Some(Message::Commit(theirs));
            }
            (Message::Commit(ours), _) if ours == self.token => self.switch(now),
            // The kernel responds. A repeated check shows that its rate limit or a firewall has prevented that.
            (Message::Check(theirs), State::Direct { .. }) => {
                let previous = self.checked.replace(now);
                let is_repeated = previous.is_some_and(|at| now - at < CHECK_TIMEOUT * u32::from(CHECK_ATTEMPTS));
                return is_repeated.then_some(Message::Confirm(theirs));
            }
            (Message::Confirm(ours), State::Direct { since, .. }) if ours == self.token => {
                let interval = if self.is_metered { metered::PROBE_INTERVAL } else { CHECK_INTERVAL };
                (self.state, self.due) = (State::Direct { since, unanswered: 0 }, now + interval);
            }
            (Message::Withdraw, _) => return self.fail(now),
            _ => {}
        }
        None
    }

    /// Returns the response to a message whose source the neighbour has masqueraded, as it would that of its pods. Its own checks
    /// still succeed, so each is contradicted.
    pub fn receive_masqueraded(&mut self, message: Message, now: Instant) -> Option<Message> {
        self.fail(now).or(matches!(message, Message::Check(_)).then_some(Message::Withdraw))
    }

    /// Returns what is to be sent now.
    pub fn poll(&mut self, now: Instant) -> Option<Message> {
        if now < self.due {
            return None;
        }
        let (state, delay, message) = match self.state {
            State::Held => (State::Offering { delay: OFFER_DELAY.0 }, OFFER_DELAY.0, Message::Offer(self.token)),
            State::Offering { delay } => {
                (State::Offering { delay: (delay * 2).min(OFFER_DELAY.1) }, delay, Message::Offer(self.token))
            }
            State::Direct { since, unanswered } if unanswered < CHECK_ATTEMPTS => {
                (State::Direct { since, unanswered: unanswered + 1 }, CHECK_TIMEOUT, Message::Check(self.token))
            }
            State::Direct { .. } => return self.fail(now),
        };
        (self.state, self.due) = (state, now + delay);
        Some(message)
    }

    /// Returns to VXLAN, if the route is direct.
    fn fail(&mut self, now: Instant) -> Option<Message> {
        let State::Direct { since, .. } = self.state else { return None };
        let longer = (self.hold_down * 2).clamp(HOLD_DOWN.0, HOLD_DOWN.1);
        self.hold_down = if now.duration_since(since) < STABLE_AFTER { longer } else { Duration::ZERO };
        (self.state, self.due) = (State::Held, now + self.hold_down);
        Some(Message::Withdraw)
    }

    /// Returns to VXLAN, for as long as this is called instead of [`Self::poll`].
    pub fn suspend(&mut self, now: Instant) -> Option<Message> {
        let message = self.is_direct().then_some(Message::Withdraw);
        (self.state, self.due) = (State::Held, now + OFFER_DELAY.0);
        message
    }

    fn switch(&mut self, now: Instant) {
        let since = if let State::Direct { since, .. } = self.state { since } else { now };
        (self.state, self.due) = (State::Direct { since, unanswered: 0 }, now + CHECK_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls until the session has left its direct route; returns when.
    fn fail(session: &mut Session) -> Instant {
        let mut checks = 0;
        loop {
            let now = session.due();
            match session.poll(now).unwrap() {
                Message::Check(_) => checks += 1,
                last => {
                    assert_eq!((last, checks, session.is_direct()), (Message::Withdraw, 4, false));
                    return now;
                }
            }
        }
    }

    #[test]
    fn both_sides_switch_only_after_packets_have_passed_in_both_directions() {
        let now = Instant::now();
        let (mut a, mut b) = (Session::new(false, 1, now), Session::new(false, 2, now));
        let now = a.due();
        let accept = b.receive(a.poll(now).unwrap(), now).unwrap();
        assert!(!a.is_direct() && !b.is_direct());
        assert_eq!((a.receive(Message::Accept(2, 9), now), b.receive(Message::Commit(9), now)), (None, None));
        assert!(!a.is_direct() && !b.is_direct(), "other tokens prove nothing");
        let commit = a.receive(accept, now).unwrap();
        assert_eq!(b.receive(commit, now), None);
        assert!(a.is_direct() && b.is_direct());
    }

    #[test]
    fn a_route_stays_while_checks_are_answered() {
        let mut session = Session::new(true, 1, Instant::now());
        let mut neighbour = Session::new(true, 2, Instant::now());
        for _ in 0..100 {
            let now = session.due();
            assert_eq!(neighbour.receive(session.poll(now).unwrap(), now), None, "the first is left to the kernel");
            let now = session.due();
            let check = session.poll(now).unwrap();
            session.receive(neighbour.receive(check, now).unwrap(), now);
        }
        assert!(session.is_direct());
        let failed = fail(&mut session);
        assert_eq!(session.poll(failed), Some(Message::Offer(1)), "a stable route is offered again at once");
    }

    #[test]
    fn a_route_that_keeps_failing_is_tried_ever_more_rarely() {
        let mut session = Session::new(true, 1, Instant::now());
        for seconds in [5, 10, 20, 40, 80, 160, 320, 600, 600] {
            let failed = fail(&mut session);
            assert_eq!(session.due() - failed, Duration::from_secs(seconds));
            assert_eq!(session.receive(Message::Offer(2), failed), None);
            let now = session.due();
            session.poll(now);
            session.receive(Message::Accept(2, 1), now);
        }
    }
}
