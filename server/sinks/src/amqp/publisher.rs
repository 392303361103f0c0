//! One AMQP connection with publisher confirms.
//!
//! Messages go out in rounds, each of which is answered before the next begins.
//!
//! - A round has at most one message of a key, because a full queue may refuse one message and take the next.
//! - A message that is larger than any confirmed one has a round of its own. If it is too large, the broker closes the
//!   channel, which would lose the confirms of the others.
//! - After a refusal a round has one message, and each confirm adds one (slow start). The exchange's other queues get a
//!   refused message too, so few should be repeated.
//!
//! **Invariant.** A message is done only if the broker confirmed it and routed it to a queue.

use crate::{
    Outcome, SinkError,
    broker::{Attempt, Message},
};
use amqprs::{
    Ack, BasicProperties, Cancel, CloseChannel, Nack, Return,
    callbacks::{ChannelCallback, DefaultConnectionCallback},
    channel::{BasicPublishArguments, Channel, ConfirmSelectArguments},
    connection::Connection,
    error::Error,
};
use futures::{
    FutureExt as _,
    future::{BoxFuture, ready},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};
use tokio::{sync::watch, time::timeout};

/// How RabbitMQ closes a channel after a message that is too large.
const PRECONDITION_FAILED: u16 = 406;

/// How long the end of a round may stay in the TLS buffer.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);

/// The most messages in a round. They fit in the library's queue, so publishing does not wait for the socket.
const WINDOW_MAX: usize = 1_000;

#[derive(Clone, Copy)]
pub struct RoutedMessage<'a> {
    pub message: &'a Message,
    pub routing_key: &'a str,
}

pub struct Publisher {
    channel: Channel,
    connection: Connection,
    confirms: watch::Sender<Confirms>,
    /// The delivery tag of the last message.
    last_tag: u64,
    window: usize,
    confirmed_bytes_max: usize,
}

#[derive(Default)]
struct Confirms {
    /// The ids of the unanswered messages, by delivery tag.
    pending: BTreeMap<u64, String>,
    /// The ids that are confirmed and not yet recorded.
    confirmed: Vec<String>,
    /// Why the broker did not take a message of this round.
    refusal: Option<String>,
    /// Why the broker closed the channel.
    closure: Option<SinkError>,
}

impl Confirms {
    /// Removes the messages that an ack or a nack covers, and returns their ids.
    fn settle(&mut self, tag: u64, is_multiple: bool) -> Vec<String> {
        if is_multiple {
            let later = self.pending.split_off(&tag.saturating_add(1));
            mem::replace(&mut self.pending, later).into_values().collect()
        } else {
            self.pending.remove(&tag).into_iter().collect()
        }
    }

    fn is_settled(&self) -> bool {
        self.pending.is_empty() || self.closure.is_some()
    }
}

impl Publisher {
    pub async fn open(connection: Connection) -> Result<Self, Error> {
        connection.register_callback(DefaultConnectionCallback).await?;
        let channel = connection.open_channel(None).await?;
        let confirms = watch::Sender::new(Confirms::default());
        channel.register_callback(ConfirmListener(confirms.clone())).await?;
        channel.confirm_select(ConfirmSelectArguments::default()).await?;
        Ok(Publisher { channel, connection, confirms, last_tag: 0, window: WINDOW_MAX, confirmed_bytes_max: 0 })
    }

    pub fn is_lost(&self) -> bool {
        !self.connection.is_open()
    }

    pub fn is_usable(&self) -> bool {
        !self.is_lost() && self.channel.is_open() && self.confirms.borrow().closure.is_none()
    }

    /// The library never flushes, so what TLS has buffered for a full socket is sent only by the next write. Selecting
    /// confirms again is a write without an effect. Returns whether the library still holds the socket.
    pub fn flush(&self) -> bool {
        let queued = self.channel.confirm_select(ConfirmSelectArguments::new(true)).now_or_never();
        !matches!(queued, Some(Err(_)))
    }

    /// Sends rounds of `unsent` until it is empty, the call has ended, or a message is not confirmed.
    pub async fn publish(
        &mut self,
        exchange: &str,
        unsent: &mut Vec<RoutedMessage<'_>>,
        attempt: &Attempt,
    ) -> Result<(), SinkError> {
        while !unsent.is_empty() && !attempt.is_cancelled() {
            let round = take_round(unsent, self.window, self.confirmed_bytes_max);
            self.confirms.send_modify(|confirms| confirms.refusal = None);
            for routed in &round {
                self.send(exchange, *routed).await;
            }
            let answered = self.wait_for_confirms(attempt).await;
            match answered {
                Ok(()) => {
                    self.window = WINDOW_MAX.min(self.window + round.len());
                    self.confirmed_bytes_max = self.confirmed_bytes_max.max(round[0].message.body.len());
                }
                Err(SinkError::Rejected(reason)) if round.len() == 1 => {
                    attempt.record(&round[0].message.id, Outcome::Rejected(reason));
                    return Ok(());
                }
                Err(error) => {
                    self.window = 1;
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    async fn send(&mut self, exchange: &str, routed: RoutedMessage<'_>) {
        let RoutedMessage { message, routing_key } = routed;
        self.last_tag += 1;
        self.confirms.send_modify(|confirms| _ = confirms.pending.insert(self.last_tag, message.id.clone()));
        let mut arguments = BasicPublishArguments::new(exchange, routing_key);
        arguments.mandatory = true;
        let mut properties = BasicProperties::default();
        properties.with_persistence(true).with_content_type("application/json").with_message_id(&message.id);
        // It fails only on a lost connection, which the wait for confirms reports.
        _ = self.channel.basic_publish(properties, message.body.clone(), arguments).await;
    }

    /// Waits for as long as the broker sends heartbeats, and records the confirms as they arrive.
    async fn wait_for_confirms(&self, attempt: &Attempt) -> Result<(), SinkError> {
        let mut changes = self.confirms.subscribe();
        loop {
            let is_settled = timeout(FLUSH_INTERVAL, changes.wait_for(Confirms::is_settled)).await.is_ok();
            self.confirms.send_modify(|confirms| {
                for id in confirms.confirmed.drain(..) {
                    attempt.record(&id, Outcome::Done);
                }
            });
            if is_settled {
                break;
            }
            if self.is_lost() || !self.channel.is_open() || !self.flush() {
                return Err(SinkError::failed("the connection to the broker was lost"));
            }
        }
        let confirms = self.confirms.borrow();
        match (&confirms.closure, &confirms.refusal) {
            (Some(error), _) => Err(error.clone()),
            (None, Some(reason)) => Err(SinkError::Failed(reason.clone())),
            (None, None) => Ok(()),
        }
    }
}

/// Removes the next round from `unsent`, which is not empty.
fn take_round<'a>(unsent: &mut Vec<RoutedMessage<'a>>, window: usize, bytes_max: usize) -> Vec<RoutedMessage<'a>> {
    if unsent[0].message.body.len() > bytes_max {
        return vec![unsent.remove(0)];
    }
    let mut keys = BTreeSet::new();
    let mut round = Vec::new();
    for routed in mem::take(unsent) {
        let message = routed.message;
        // A message that is too large still takes its key, so that the key's later messages wait.
        if round.len() < window && keys.insert(&message.key[..]) && message.body.len() <= bytes_max {
            round.push(routed);
        } else {
            unsent.push(routed);
        }
    }
    round
}

/// Records what the broker says about a channel's messages. A return precedes the confirm of its message.
struct ConfirmListener(watch::Sender<Confirms>);

// The signatures are those that `async_trait` generates.
impl ChannelCallback for ConfirmListener {
    fn close<'a, 'b, 'f>(&'a mut self, _: &'b Channel, close: CloseChannel) -> BoxFuture<'f, Result<(), Error>>
    where
        'a: 'f,
        'b: 'f,
    {
        let message = format!("the broker closed the channel: {}", close.reply_text());
        let is_rejection = close.reply_code() == PRECONDITION_FAILED;
        let error = if is_rejection { SinkError::Rejected(message) } else { SinkError::Failed(message) };
        self.0.send_modify(|confirms| confirms.closure = Some(error));
        Box::pin(ready(Ok(())))
    }

    fn cancel<'a, 'b, 'f>(&'a mut self, _: &'b Channel, _: Cancel) -> BoxFuture<'f, Result<(), Error>>
    where
        'a: 'f,
        'b: 'f,
    {
        Box::pin(ready(Ok(())))
    }

    fn flow<'a, 'b, 'f>(&'a mut self, _: &'b Channel, is_active: bool) -> BoxFuture<'f, Result<bool, Error>>
    where
        'a: 'f,
        'b: 'f,
    {
        Box::pin(ready(Ok(is_active)))
    }

    fn publish_ack<'a, 'b, 'f>(&'a mut self, _: &'b Channel, ack: Ack) -> BoxFuture<'f, ()>
    where
        'a: 'f,
        'b: 'f,
    {
        self.0.send_modify(|confirms| {
            let ids = confirms.settle(ack.delivery_tag(), ack.mutiple());
            confirms.confirmed.extend(ids);
        });
        Box::pin(ready(()))
    }

    fn publish_nack<'a, 'b, 'f>(&'a mut self, _: &'b Channel, nack: Nack) -> BoxFuture<'f, ()>
    where
        'a: 'f,
        'b: 'f,
    {
        self.0.send_modify(|confirms| {
            confirms.settle(nack.delivery_tag(), nack.multiple());
            confirms.refusal = Some("the broker refused a message: a queue may be full".to_owned());
        });
        Box::pin(ready(()))
    }

    fn publish_return<'a, 'b, 'f>(
        &'a mut self,
        _: &'b Channel,
        returned: Return,
        properties: BasicProperties,
        _: Vec<u8>,
    ) -> BoxFuture<'f, ()>
    where
        'a: 'f,
        'b: 'f,
    {
        let message = format!("no queue takes a message of the exchange {:?}: bind one", returned.exchange());
        self.0.send_modify(|confirms| {
            match properties.message_id() {
                Some(returned_id) => confirms.pending.retain(|_, id| *id != *returned_id),
                None => confirms.pending.clear(),
            }
            confirms.refusal = Some(message);
        });
        Box::pin(ready(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    /// The ids of each round. An id starts with its key, and is as long as its body.
    fn rounds(ids: &str, window: usize) -> Vec<String> {
        let mut messages = Vec::new();
        for id in ids.split(' ') {
            let body = id.as_bytes().to_vec();
            messages.push(Message { id: id.to_owned(), key: Bytes::copy_from_slice(&body[..1]), body });
        }
        let mut unsent: Vec<_> = messages.iter().map(|message| RoutedMessage { message, routing_key: "" }).collect();
        let mut rounds = Vec::new();
        while !unsent.is_empty() {
            let round: Vec<_> = take_round(&mut unsent, window, 2).iter().map(|it| it.message.id.clone()).collect();
            rounds.push(round.join(" "));
        }
        rounds
    }

    #[test]
    fn round_has_one_message_of_a_key_and_a_large_one_alone() {
        assert_eq!(rounds("a1 a2 b1 c1 b2", 9), ["a1 b1 c1", "a2 b2"]);
        assert_eq!(rounds("a1 a2 b1 c1 b2", 2), ["a1 b1", "a2 c1", "b2"]);
        assert_eq!(rounds("a1 big b2 c1", 9), ["a1 c1", "big", "b2"]);
    }

    #[test]
    fn multiple_ack_does_not_cover_a_refused_message() {
        let pending = (1..=4_u64).map(|tag| (tag, tag.to_string())).collect();
        let mut confirms = Confirms { pending, ..Confirms::default() };
        assert_eq!(confirms.settle(2, false), ["2"]);
        assert_eq!(confirms.settle(3, true), ["1", "3"]);
        assert!(!confirms.is_settled());
    }
}
