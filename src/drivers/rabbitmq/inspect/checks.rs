//! Finds out the type and the arguments of an existing queue, and returns them as a `Profile`.
//!
//! AMQP 0-9-1 has no command for this, so it provokes errors that name them. It tries three ways in turn:
//!
//! 1. The *search* declares the queue with a *guess*. RabbitMQ refuses that and names the first difference, which
//!    corrects the guess, until it accepts one. That needs the `configure` permission. Without it, the arguments are
//!    *hidden*.
//! 2. A consumer with an invalid argument needs only `read`, and never starts. Its refusal can show the type of the queue.
//! 3. Other products, such as LavinMQ, name nothing in their errors. There, a few usual declarations are tried as a
//!    whole.
//!
//! An inspection must change nothing, but a declaration creates a queue that was deleted just now. So each guess has an
//! invalid argument, the *guard*, for which RabbitMQ refuses a new queue, and which it ignores for an existing one.
//! Only the third way has none.
//!
//! The broker logs each refusal as an error, so the search starts from the best guess that it has. The texts that this
//! file matches are those of the broker.

use lapin::options::{BasicConsumeOptions, QueueDeclareOptions};

use super::profile::{Kind, Profile};
use crate::broker::topology::QueueSpec;
use crate::broker::topology::standard::{AT_LEAST_ONCE, DEAD_LETTER_EXCHANGE, DEAD_LETTER_KEY, bare_queue};
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::connect::difference::{Current, Difference};
use crate::drivers::rabbitmq::message::{table, text, write_table};
use crate::drivers::rabbitmq::rules::declaration::{Declaration, QueueAddress, own_queues, stream_refused};
use crate::drivers::rabbitmq::rules::risks::{Hazard, hazards};
use crate::error::{Chain, Error, ErrorKind, Result};
use crate::source::Risk;

/// A value that is no number, no age and no offset. The broker's parser for ages needs a digit at the start.
const INVALID: &str = "0 (windlass inspects the queue)";

/// The guard. RabbitMQ validates this argument for a new queue, but compares it with an existing one only if that is a
/// stream. So a difference in it also reveals a stream.
const GUARD: &str = "x-max-age";

/// The refusals of a consumer by which a stream shows, on RabbitMQ and on LavinMQ.
const STREAM_REFUSALS: [&str; 3] =
    ["invalid arg 'x-stream-offset'", "not supported on streams", " - Stream consumers must"];

/// More than the number of arguments that the broker compares.
const MAX_DIFFERENCES: usize = 32;

/// Returns the facts about a queue. Fails if it is missing, or a stream.
pub(in crate::drivers::rabbitmq) async fn inspect(
    client: &Client,
    operation: &'static str,
    queue: &str,
) -> Result<Profile> {
    let known = client.accepted().get(queue).cloned();
    inspect_again(client, operation, queue, known.as_ref()).await
}

/// Like [`inspect`]. If the queue still has the `known` declaration, the broker refuses no command.
pub(in crate::drivers::rabbitmq) async fn inspect_again(
    client: &Client,
    operation: &'static str,
    queue: &str,
    known: Option<&Profile>,
) -> Result<Profile> {
    let first_guess = declaration_of(&client.restorer().with_record(|record| record.own_settings(queue)));
    Inspector { client, operation, queue, first_guess }.run(known).await
}

/// Like [`inspect`], after the broker has refused to declare it with these settings.
pub(in crate::drivers::rabbitmq) async fn inspect_after(
    client: &Client,
    operation: &'static str,
    refused: &QueueSpec,
    refusal: &Error,
) -> Result<Profile> {
    let mut first_guess = declaration_of(refused);
    correct(&mut first_guess, &Chain(refusal).to_string());
    Inspector { client, operation, queue: &refused.name, first_guess }.run(None).await
}

/// Returns the *hazards* of a queue with this profile: the settings that can lose or delay messages, for a warning.
///
/// The settings of a queue in the program's own topology are deliberate. So only the broker's default delivery limit is
/// reported for it, which nobody has chosen.
pub(in crate::drivers::rabbitmq) fn hazards_of(
    client: &Client,
    queue: &str,
    profile: &Profile,
) -> Vec<Hazard> {
    let Some(declaration) = &profile.declaration else { return Vec::new() };
    let virtual_host = &client.consuming().virtual_host();
    let mut found = hazards(declaration, QueueAddress { virtual_host, queue, version: profile.version });
    found.retain(|hazard| hazard.risk == Risk::DefaultDeliveryLimit || !client.has_declared(queue));
    found
}

struct Inspector<'a> {
    client: &'a Client,
    operation: &'static str,
    queue: &'a str,
    /// The start of the search, unless the queue has a known declaration.
    first_guess: Declaration,
}

impl Inspector<'_> {
    async fn run(&self, known: Option<&Profile>) -> Result<Profile> {
        self.client.look_up(self.operation, self.queue).await?;
        Box::pin(self.profile(known)).await.map_err(|error| error.with_context("queue", self.queue))
    }

    async fn profile(&self, known: Option<&Profile>) -> Result<Profile> {
        let declared =
            self.client.restorer().with_record(|record| record.queue(self.queue).map(declaration_of));
        let expected = known.and_then(|known| known.declaration.as_ref()).or(declared.as_ref());
        let declaration = self.declaration(expected).await?;
        let version = self.client.consuming().version();
        // Nothing has changed, so skip the consumers below, whose refusals the broker would log.
        if let Some(known) = known
            && declaration.is_some()
            && (&known.declaration, known.version) == (&declaration, version)
        {
            return Ok(known.clone());
        }
        let mut profile = Profile { declaration, ..Profile::unknown(version) };
        match profile.text("x-queue-type") {
            Some("classic") => profile.kind = Kind::Classic,
            Some("quorum") => profile.kind = Kind::Quorum,
            // The arguments are hidden. If the broker checks those of a consumer, a refusal below can still show the
            // type. If not, RabbitMQ reveals nothing more, and another product gets the third way.
            _ if self.checks_consumer_arguments().await? => {}
            _ if self.client.consuming().open().await?.is_rabbitmq() => return Ok(profile),
            _ => return Ok(Profile::of_other_product(self.usual_declaration().await?)),
        }
        // Find out whether a requeue counts towards the delivery limit, as it does in a quorum queue before RabbitMQ
        // 4.3. The release decides if both it and the type are known. Otherwise, ask, unless the queue has no limit
        // within reach. `counts_requeues` starts as true, which is the safe assumption.
        if profile.kind == Kind::Quorum && version.is_some() {
            profile.counts_requeues = !profile.is_new_quorum_queue();
        } else if !profile.is_unlimited() {
            let refusal = self.consume_with("x-consumer-timeout").await?;
            // Only the quorum queues of RabbitMQ 4.3 and later know this argument.
            profile.counts_requeues =
                !(refusal.contains("arg 'x-consumer-timeout'") && refusal.contains("expected integer"));
            if refusal.contains("of queue type rabbit_classic") {
                profile.kind = Kind::Classic;
            } else if refusal.contains("of queue type rabbit_quorum") || !profile.counts_requeues {
                profile.kind = Kind::Quorum;
            }
        }
        // A classic queue has no delivery limit.
        profile.counts_requeues &= profile.kind != Kind::Classic;
        Ok(profile)
    }

    /// Returns the declaration of a queue whose broker only accepts or refuses one as a whole, if it is a usual one.
    ///
    /// No guard is possible here, so a queue that was deleted since the look-up a moment ago would be created again.
    async fn usual_declaration(&self) -> Result<Option<Declaration>> {
        let declared = self.client.restorer().with_record(|record| record.queue(self.queue).cloned());
        let bare = [QueueSpec::new(self.queue), QueueSpec::classic(self.queue), bare_queue(self.queue)];
        let usual = own_queues(self.queue).into_iter().chain(bare);
        for QueueSpec { durable, auto_delete, arguments, .. } in declared.into_iter().chain(usual) {
            let guess = Declaration { durable, auto_delete, arguments };
            if self.declare(&guess).await?.is_none() {
                return Ok(Some(guess));
            }
        }
        Ok(None)
    }

    /// Returns the refusal of a declaration, or `None` if the broker accepts it. Adds no guard: `compare` does that.
    async fn declare(&self, guess: &Declaration) -> Result<Option<String>> {
        let Declaration { durable, auto_delete, ref arguments } = *guess;
        let options = QueueDeclareOptions { durable, auto_delete, ..QueueDeclareOptions::default() };
        let arguments = write_table(arguments)?;
        let declare =
            async |channel: &Channel| channel.queue_declare(self.queue.into(), options, arguments).await;
        refusal_of(self.client.on_channel(self.operation, declare).await)
    }

    /// Returns `None` if the broker does not reveal the declaration.
    async fn declaration(&self, known: Option<&Declaration>) -> Result<Option<Declaration>> {
        // With a long non-ASCII name, the broker cuts its refusal within a character, which ends the connection.
        if !Difference::is_safe_for(self.queue) {
            return Ok(None);
        }
        if let Some(known) = known
            && self.compare(known).await?.is_none()
        {
            return Ok(Some(known.clone()));
        }
        let found = match self.search_from_last_foreign().await? {
            None => self.search(self.first_guess.clone(), |_| true).await?,
            found => found,
        };
        *self.client.last_foreign() = found.clone().filter(|found| found.own_settings(self.queue).is_none());
        Ok(found)
    }

    /// Starts the search from the last *foreign* queue, which is one with other settings than windlass's own. The
    /// queues of one service tend to be alike, so that saves refusals. `None` makes the caller search from
    /// `first_guess`.
    async fn search_from_last_foreign(&self) -> Result<Option<Declaration>> {
        let is_own = self.client.restorer().with_record(|record| record.calls().has_queue(self.queue));
        let Some(last) = self.client.last_foreign().clone().filter(|_| !is_own) else { return Ok(None) };
        let mut guess = last.clone();
        // Always guess quorum. With `quorum_queue.property_equivalence.relaxed_checks_on_redeclaration`, the broker
        // would accept the guess "classic" for a quorum queue, too.
        guess.arguments.insert("x-queue-type", "quorum");
        // The queues of `create_queue` dead-letter through the default exchange. If this one turns out to do that,
        // unlike `last`, give up, because `first_guess` is closer.
        let seems_own = |queue: &Declaration| queue.text(DEAD_LETTER_EXCHANGE) == Some("");
        let found = self.search(guess, |guess| seems_own(&last) || !seems_own(guess)).await?;
        // RabbitMQ compares only the arguments that the type of the queue knows. If that is not the type of `last`, the
        // accepted guess may have arguments of `last` that the queue lacks.
        Ok(found.filter(|found| found.is_quorum() == last.is_quorum()))
    }

    /// Declares the queue again and again, and adopts each difference that the broker reports, while the guess
    /// `is_promising`.
    async fn search(
        &self,
        mut guess: Declaration,
        is_promising: impl Fn(&Declaration) -> bool,
    ) -> Result<Option<Declaration>> {
        for _ in 0..MAX_DIFFERENCES {
            let Some(refusal) = self.compare(&guess).await? else { return Ok(Some(guess)) };
            if correct(&mut guess, &refusal).is_none() || !is_promising(&guess) {
                break;
            }
        }
        Ok(None)
    }

    /// Declares the queue with the guard, so that it cannot be created. Returns the refusal, or `None` if the guess is
    /// right. Fails for a stream.
    async fn compare(&self, guess: &Declaration) -> Result<Option<String>> {
        let mut guarded = guess.clone();
        guarded.arguments.insert(GUARD, INVALID);
        match self.declare(&guarded).await? {
            Some(refusal) if refusal.contains(&format!("inequivalent arg '{GUARD}'")) => {
                Err(stream_refused(self.operation, self.queue))
            }
            refusal => Ok(refusal),
        }
    }

    /// Returns true if the broker refuses invalid arguments of a consumer as RabbitMQ does. Fails for a stream, which
    /// has no priorities, and complains about the offset instead.
    async fn checks_consumer_arguments(&self) -> Result<bool> {
        let refusal = self.consume_with("x-priority").await?;
        if STREAM_REFUSALS.iter().any(|text| refusal.contains(text)) {
            return Err(stream_refused(self.operation, self.queue));
        }
        Ok(refusal.contains("invalid arg 'x-priority'"))
    }

    /// Returns the refusal of a consumer for which this argument and the offset are invalid, or an empty text if the
    /// broker accepts it. Each type of queue checks only the arguments that it knows, and a stream knows the offset.
    async fn consume_with(&self, argument: &str) -> Result<String> {
        let arguments = table([(argument, text(INVALID)), ("x-stream-offset", text(INVALID))]);
        let consume = async |channel: &Channel| {
            channel
                .basic_consume(self.queue.into(), "".into(), BasicConsumeOptions::default(), arguments)
                .await
        };
        Ok(refusal_of(self.client.on_channel(self.operation, consume).await)?.unwrap_or_default())
    }
}

/// Returns the text with which the broker has refused a command.
fn refusal_of<T>(result: Result<T>) -> Result<Option<String>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::Refused | ErrorKind::AlreadyClaimed) => {
            Ok(Some(Chain(&error).to_string()))
        }
        result => result.map(|_| None),
    }
}

/// Returns the declaration of a queue, if the default type of its virtual host is classic.
pub(in crate::drivers::rabbitmq) fn declaration_of(queue: &QueueSpec) -> Declaration {
    let mut arguments = queue.arguments.clone();
    arguments.insert("x-queue-type", queue.kind().unwrap_or("classic"));
    Declaration { durable: queue.durable, auto_delete: queue.auto_delete, arguments }
}

/// Adopts the difference in a refusal. Returns `None` if the search cannot go on: the text names no difference, the
/// broker has cut off the value at its limit of 255 bytes, or the guess lacks the argument that is to be removed.
fn correct(guess: &mut Declaration, refusal: &str) -> Option<()> {
    let Difference { setting, current } = Difference::in_refusal(refusal)?;
    // The queue does not dead-letter as guessed. So it is unlikely to have the arguments that go with the guessed
    // exchange, and each would cost a refusal.
    if setting == DEAD_LETTER_EXCHANGE {
        for argument in AT_LEAST_ONCE.map(|(name, _)| name).into_iter().chain([DEAD_LETTER_KEY]) {
            guess.arguments.remove(argument);
        }
    }
    match (setting, current) {
        ("durable", _) => guess.durable = !guess.durable,
        ("auto_delete", _) => guess.auto_delete = !guess.auto_delete,
        ("x-queue-type", Current::Absent) => drop(guess.arguments.insert(setting, "classic")),
        // A long name can push the current exchange out of the text. Then guess that there is none, which the next
        // declaration tests.
        (_, Current::Absent) | (DEAD_LETTER_EXCHANGE, Current::CutOff) => {
            drop(guess.arguments.remove(setting)?)
        }
        (_, Current::Value(value)) => drop(guess.arguments.insert(setting, value)),
        (_, Current::CutOff) => return None,
    }
    Some(())
}
