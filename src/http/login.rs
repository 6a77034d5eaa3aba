//! HTTP's basic authentication (RFC 7617).

use super::handler::failure;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::sync::Arc;

/// Says whether a name and a password are right.
pub(super) type Check = dyn Fn(&str, &str) -> bool + Send + Sync;

/// Refuses a request without a right name and password.
pub(super) async fn require(
    State(is_right): State<Arc<Check>>,
    request: Request,
    next: Next,
) -> Response {
    let credentials = credentials(&request);
    let pair = credentials.as_deref().and_then(|it| it.split_once(':'));
    if pair.is_some_and(|(name, password)| is_right(name, password)) {
        return next.run(request).await;
    }
    let challenge = r#"Basic realm="annals", charset="UTF-8""#;
    let refusal = failure(StatusCode::UNAUTHORIZED, "the console needs a login");
    ([(header::WWW_AUTHENTICATE, challenge)], refusal).into_response()
}

/// The name and the password, with a colon between them.
fn credentials(request: &Request) -> Option<String> {
    let value = request.headers().get(header::AUTHORIZATION)?;
    let (scheme, encoded) = value.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("Basic") {
        return None;
    }
    String::from_utf8(STANDARD.decode(encoded.trim()).ok()?).ok()
}
