use std::task::{Context, Poll, ready};

use fe2o3_amqp::Connection as Amqp;
use fe2o3_amqp::connection::OpenError;
use fe2o3_amqp::frames::amqp::{Frame, FrameBody};
use fe2o3_amqp::transport::Transport;
use fe2o3_amqp::transport::protocol_header::ProtocolHeaderCodec;
use fe2o3_amqp::types::definitions::{self, Fields, Handle, ReceiverSettleMode, Role, SenderSettleMode};
use fe2o3_amqp::types::messaging::{Address, Target};
use fe2o3_amqp::types::performatives::{Attach, Begin, Close, Flow, Open};
use fe2o3_amqp::types::primitives::{Symbol, Value};
use fe2o3_amqp::types::states::ConnectionState;
use futures::{SinkExt, StreamExt};
use tokio_util::codec::{FramedRead, FramedWrite};

use super::server::{IDLE_LIMIT, Server, Socket, lost};
use crate::error::{Error, ErrorKind, Result};

/// The first release that delays single messages.
const FIRST_RELEASE: (u32, u32) = (4, 3);

/// Small enough for a frame to arrive within [`IDLE_LIMIT`] over a slow network. The broker has the same limit.
const MAX_FRAME_SIZE: u32 = 128 * 1_024;

/// The number of transfers that the broker may send before the next flow frame.
const WINDOW: u32 = 1_000_000;

/// A connection with one session, for exchanging single frames.
///
/// Replaces the links of `fe2o3-amqp`, which cannot take back credit, and cannot share a name.
pub(super) struct Session {
    transport: Transport<Socket, Frame>,
    next_incoming_id: u32,
    /// False if the broker is short of memory or disk space.
    pub(super) accepts_messages: bool,
}

impl Session {
    pub(super) async fn open(server: &Server) -> Result<Self> {
        let (reader, writer) = tokio::io::split(server.dial().await?);
        let codec = ProtocolHeaderCodec::new;
        let negotiated = async {
            let (writer, reader) = (FramedWrite::new(writer, codec()), FramedRead::new(reader, codec()));
            let mut transport = Transport::negotiate_sasl_header(writer, reader).await?;
            let client = &mut Amqp::builder().container_id("windlass");
            client.negotiate_sasl(&mut transport, server.login.clone()).await?;
            let (writer, reader) = transport.into_framed_codec();
            let (writer, reader) = (writer.map_encoder(|_| codec()), reader.map_decoder(|_| codec()));
            let state = &mut ConnectionState::Start;
            Ok::<_, OpenError>(
                Transport::negotiate_amqp_header(writer, reader, state, Some(IDLE_LIMIT)).await?,
            )
        };
        let transport = Box::pin(negotiated).await.map_err(|error| server.classify(error))?;
        let mut session = Self { transport, next_incoming_id: 0, accepts_messages: true };
        session.begin(server).await?;
        Ok(session)
    }

    async fn begin(&mut self, server: &Server) -> Result<()> {
        let open = Open {
            container_id: "windlass".to_owned(),
            hostname: Some(server.host_name()),
            max_frame_size: MAX_FRAME_SIZE.into(),
            channel_max: 0.into(),
            idle_time_out: Some(IDLE_LIMIT.as_millis() as u32),
            outgoing_locales: None,
            incoming_locales: None,
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        };
        self.send(FrameBody::Open(open)).await?;
        // The broker hangs up if it refuses the virtual host.
        match self.next().await {
            Ok(FrameBody::Open(open)) => {
                let version = open.properties.as_ref().and_then(|all| all.get(&Symbol::from("version")));
                if let Some(Value::String(version)) = version {
                    check_release(version)?;
                }
            }
            _ => return Err(server.classify(OpenError::RemoteClosed)),
        }
        self.transport.set_encoder_max_frame_size(MAX_FRAME_SIZE as usize);
        self.transport.set_decoder_max_frame_size(MAX_FRAME_SIZE as usize);
        let begin = Begin {
            remote_channel: None,
            next_outgoing_id: 0,
            incoming_window: WINDOW,
            outgoing_window: WINDOW,
            handle_max: Handle(1),
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        };
        self.send(FrameBody::Begin(begin)).await?;
        match self.next().await? {
            FrameBody::Begin(begin) => {
                self.next_incoming_id = begin.next_outgoing_id;
                self.accepts_messages = begin.incoming_window > 0;
                Ok(())
            }
            _ => Err(Error::new(ErrorKind::Disconnected, "connect")),
        }
    }

    /// Opens one of at most two links.
    pub(super) async fn attach(
        &mut self,
        handle: u32,
        role: Role,
        source: Address,
        target: Address,
        properties: Option<Fields>,
    ) -> Result<()> {
        let attach = Attach {
            name: "windlass".to_owned(),
            handle: Handle(handle),
            snd_settle_mode: match role {
                Role::Sender => SenderSettleMode::Settled,
                Role::Receiver => SenderSettleMode::Unsettled,
            },
            role,
            rcv_settle_mode: ReceiverSettleMode::First,
            source: Some(Box::new(source.into())),
            target: Some(Box::new(Target::from(target).into())),
            unsettled: None,
            incomplete_unsettled: false,
            initial_delivery_count: Some(0),
            max_message_size: None,
            offered_capabilities: None,
            desired_capabilities: None,
            properties,
        };
        self.send(FrameBody::Attach(attach)).await
    }

    /// Lets the broker send `credit` more messages after the first `delivery_count`. With `echo`, it replies.
    pub(super) fn queue_flow(
        &mut self,
        handle: u32,
        delivery_count: u32,
        credit: u32,
        echo: bool,
    ) -> Result<()> {
        self.queue(FrameBody::Flow(Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: WINDOW,
            next_outgoing_id: 0,
            outgoing_window: WINDOW,
            handle: Some(Handle(handle)),
            delivery_count: Some(delivery_count),
            link_credit: Some(credit),
            available: None,
            drain: false,
            echo,
            properties: None,
        }))
    }

    /// Adds a frame to those that the next flush sends.
    pub(super) fn queue(&mut self, frame: FrameBody) -> Result<()> {
        self.transport.start_send_unpin(Frame::new(0_u16, frame)).map_err(lost)
    }

    pub(super) fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        self.transport.poll_flush_unpin(context).map_err(lost)
    }

    pub(super) async fn send(&mut self, frame: FrameBody) -> Result<()> {
        self.transport.send(Frame::new(0_u16, frame)).await.map_err(lost)
    }

    /// Returns the next frame, or the error with which the broker ends the session.
    pub(super) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<FrameBody>> {
        let ended = |error: Option<definitions::Error>| {
            let text = error.map_or_else(|| "the broker ended the session".into(), |error| error.to_string());
            Poll::Ready(Err(Error::new(ErrorKind::Disconnected, "receive").with_message(text)))
        };
        match ready!(self.transport.poll_next_unpin(context)).transpose().map_err(lost)? {
            None => ended(None),
            Some(frame) => match frame.body {
                FrameBody::Close(close) => ended(close.error),
                FrameBody::End(end) => ended(end.error),
                frame => {
                    if matches!(frame, FrameBody::Transfer { .. }) {
                        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
                    }
                    Poll::Ready(Ok(frame))
                }
            },
        }
    }

    pub(super) async fn next(&mut self) -> Result<FrameBody> {
        std::future::poll_fn(|context| self.poll_next(context)).await
    }

    pub(super) async fn close(mut self) -> Result<()> {
        self.send(FrameBody::Close(Close { error: None })).await
    }
}

/// Returns an error if the broker is too old.
fn check_release(version: &str) -> Result<()> {
    let mut numbers = version.split('.').map_while(|number| number.parse().ok());
    if (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= FIRST_RELEASE {
        return Ok(());
    }
    let text = format!(
        "RabbitMQ {version} cannot delay single messages; use 4.3, or `amqp://` with the feature `rabbitmq`"
    );
    Err(Error::new(ErrorKind::Unsupported, "connect").with_message(text))
}

#[test]
fn old_releases_are_refused_with_the_fix() {
    assert!(["4.3.0", "4.10.1-rc.1", "5.0"].into_iter().all(|version| check_release(version).is_ok()));
    for version in ["3.13.7", "4.0.5", "4.2"] {
        let error = check_release(version).unwrap_err();
        assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("`amqp://`"), "{error}");
    }
}
