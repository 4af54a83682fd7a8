//! The server's side of the WebSocket handshake.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use shoal_kubernetes::ApiFailure;
use shoal_system::task::spawn_task;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

use super::Call;
use crate::state::{ConnectionClosed, ConnectionPermit};

/// From RFC 6455.
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const MAX_MESSAGE_BYTES: usize = 4 * 1024 * 1024;

pub(super) type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// A request for a WebSocket that has not been answered yet.
pub(super) struct Handshake {
    pub(super) protocol: &'static str,
    response: Response,
    upgrade: OnUpgrade,
    permit: Option<ConnectionPermit>,
    closed: ConnectionClosed,
}

impl Handshake {
    /// Chooses the first of `protocols` that the client offers.
    pub(super) fn new(call: &mut Call, protocols: &[&'static str]) -> Result<Self, ApiFailure> {
        let offered = call.head.headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter();
        let offered = Vec::from_iter(
            offered
                .filter_map(|header| header.to_str().ok())
                .flat_map(|list| list.split(','))
                .map(str::trim),
        );
        let protocol = protocols.iter().find(|protocol| offered.contains(protocol));
        let accept = STANDARD.encode(digest(
            &SHA1_FOR_LEGACY_USE_ONLY,
            [call.header(header::SEC_WEBSOCKET_KEY), KEY_SUFFIX].concat().as_bytes(),
        ));
        let extensions = &mut call.head.extensions;
        let Some((protocol, upgrade)) = protocol.zip(extensions.remove()) else {
            return Err(ApiFailure::bad_request(format!(
                "this request needs a WebSocket with the protocol {}: use kubectl 1.31 or later",
                protocols[0]
            )));
        };
        let headers = [
            (header::CONNECTION, "Upgrade"),
            (header::UPGRADE, "websocket"),
            (header::SEC_WEBSOCKET_PROTOCOL, protocol),
            (header::SEC_WEBSOCKET_ACCEPT, &accept),
        ];
        let response = (StatusCode::SWITCHING_PROTOCOLS, headers).into_response();
        Ok(Self {
            protocol,
            response,
            upgrade,
            permit: extensions.remove(),
            closed: extensions.remove().unwrap_or_default(),
        })
    }

    /// Returns the response. `session` then runs until it ends, or until the client loses its permission.
    pub(super) fn accept<F: Future<Output = ()> + Send>(
        self,
        session: impl FnOnce(Socket) -> F + Send + 'static,
    ) -> Response {
        let Self { response, upgrade, permit, closed: ConnectionClosed(closed), .. } = self;
        spawn_task(closed.run_until_cancelled_owned(async move {
            let Ok(stream) = upgrade.await else { return };
            let limit = Some(MAX_MESSAGE_BYTES);
            let config = WebSocketConfig::default().max_message_size(limit).max_frame_size(limit);
            session(
                WebSocketStream::from_raw_socket(TokioIo::new(stream), Role::Server, Some(config))
                    .await,
            )
            .await;
            drop(permit);
        }));
        response
    }
}
