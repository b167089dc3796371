//! The home's questions to the worker of a second copy. The answers for leased copies renew the lease, and each question
//! says how the copy stands. They have a connection of their own, so they wait behind no data.

use std::io;
use std::time::Duration;

use cluster_daemon::{chain, lock};
use cluster_runtime::lease::Moment;
use tokio::io::BufReader;
use tokio::time::{Instant, sleep_until, timeout};

use super::{RETRY, Shipment, Shipper};
use crate::replication::protocol::messages::{self, Answer, Call, Question};
use crate::replication::protocol::{Connection, Peer};

/// With these a lease outlasts one question that gets no answer, and several that are refused.
const PERIOD: Duration = Duration::from_secs(4);
const PATIENCE: Duration = Duration::from_secs(4);

type Open = (Peer, BufReader<Box<dyn Connection>>);

impl Shipper {
    /// Does not end.
    pub(super) async fn keep_asking(&self, shipment: &Shipment) {
        let mut open = None;
        loop {
            let (begun, sent) = (Instant::now(), Moment::now());
            let question = question(shipment);
            let answer = timeout(PATIENCE, self.ask(&mut open, shipment.peer(), &question)).await;
            let silent = |_| Err(io::Error::other("the other node does not answer"));
            let pause = match answer.unwrap_or_else(silent) {
                Ok(answer) => {
                    self.renew_lease(shipment, sent);
                    if lock(&shipment.standing).hear(question.round, answer)
                        && let Some(due) = &mut lock(&shipment.schedule).due
                    {
                        *due = begun;
                    }
                    PERIOD
                }
                Err(error) => {
                    open = None;
                    lock(&shipment.standing).miss(chain(&error));
                    RETRY
                }
            };
            tokio::select! {
                biased;
                () = shipment.changed.notified() => {}
                () = sleep_until(begun + pause) => {}
            }
        }
    }

    /// Renews the lease as far as the nodes of all leased copies have answered.
    ///
    /// The managers may promote a replacement and order it to take over while this node is disconnected from them. Only
    /// the node that takes over stops answering, so the lease must expire when any one of the nodes does not answer.
    fn renew_lease(&self, shipment: &Shipment, sent: Moment) {
        *lock(&shipment.answered) = Some(sent);
        let copies = self.leased().into_iter().filter(|copy| copy.from == shipment.from);
        // A copy without any answer has the smallest value.
        if let Some(oldest) = copies.map(|copy| *lock(&copy.answered)).min().flatten() {
            self.volumes.leases.renew(&shipment.from, oldest);
        }
    }

    async fn ask(
        &self,
        open: &mut Option<Open>,
        peer: Peer,
        question: &Question,
    ) -> io::Result<Answer> {
        let (_, connection) = match open.take().filter(|(with, _)| *with == peer) {
            Some(kept) => open.insert(kept),
            None => {
                let mut connection = BufReader::new(self.dialer.connect(&peer).await?);
                messages::write(&mut connection, &Call::Questions {}).await?;
                open.insert((peer, connection))
            }
        };
        messages::write(connection, question).await?;
        messages::reply(connection).await
    }
}

fn question(shipment: &Shipment) -> Question {
    let standing = lock(&shipment.standing);
    Question {
        ticket: shipment.ticket,
        to: shipment.to.clone(),
        round: standing.round(),
        age_ms: standing.age_ms(),
        late: standing.is_late(),
    }
}
