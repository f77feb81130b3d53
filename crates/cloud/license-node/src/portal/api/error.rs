//! The errors of the API. Each has the same JSON: a code, the field at fault, and a message.

use axum::Json;
use axum::http::StatusCode;
use axum::http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use axum::response::{AppendHeaders, IntoResponse, Response};
use leasehold_office::rejection::{Rejection, RejectionKind};
use leasehold_office::store::is_unavailable;
use serde::Serialize;

#[derive(Debug, Serialize, thiserror::Error)]
#[error("{message}")]
pub(super) struct ApiError {
    #[serde(rename = "error")]
    code: ErrorCode,
    field: Option<String>,
    message: String,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ErrorCode {
    /// The request can't be parsed.
    Malformed,
    Unauthorized,
    Forbidden,
    NotFound,
    MethodNotAllowed,
    Conflict,
    TooLarge,
    UnsupportedMediaType,
    /// A value breaks a rule.
    Invalid,
    RateLimited,
    Internal,
    Unavailable,
}

impl ErrorCode {
    pub(super) fn with(self, message: impl Into<String>) -> ApiError {
        ApiError { code: self, field: None, message: message.into() }
    }
}

impl ApiError {
    pub(super) fn malformed(field: &str, message: impl Into<String>) -> Self {
        Self { field: Some(field.to_owned()), ..ErrorCode::Malformed.with(message) }
    }

    pub(super) fn unavailable() -> Self {
        ErrorCode::Unavailable.with("the server is busy, or can't reach its database: retry")
    }
}

impl From<anyhow::Error> for ApiError {
    fn from(error: anyhow::Error) -> Self {
        if let Some(Rejection { kind, field, message, .. }) = error.downcast_ref() {
            let code = match kind {
                RejectionKind::Invalid => ErrorCode::Invalid,
                RejectionKind::NotFound => ErrorCode::NotFound,
                RejectionKind::Conflict => ErrorCode::Conflict,
            };
            return Self { code, field: Some(field.clone()), message: message.clone() };
        }
        if is_unavailable(&error) {
            tracing::warn!("an API request must be retried: {error:#}");
            return Self::unavailable();
        }
        error.downcast().unwrap_or_else(|error| {
            tracing::error!("an API request has failed: {error:#}");
            ErrorCode::Internal.with("the request has failed: the server's log has the reason")
        })
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let (status, header) = match self.code {
            ErrorCode::Malformed => (StatusCode::BAD_REQUEST, None),
            ErrorCode::Unauthorized => {
                (StatusCode::UNAUTHORIZED, Some((WWW_AUTHENTICATE, "Bearer")))
            }
            ErrorCode::Forbidden => (StatusCode::FORBIDDEN, None),
            ErrorCode::NotFound => (StatusCode::NOT_FOUND, None),
            ErrorCode::MethodNotAllowed => (StatusCode::METHOD_NOT_ALLOWED, None),
            ErrorCode::Conflict => (StatusCode::CONFLICT, None),
            ErrorCode::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, None),
            ErrorCode::UnsupportedMediaType => (StatusCode::UNSUPPORTED_MEDIA_TYPE, None),
            ErrorCode::Invalid => (StatusCode::UNPROCESSABLE_ENTITY, None),
            ErrorCode::RateLimited => (StatusCode::TOO_MANY_REQUESTS, Some((RETRY_AFTER, "60"))),
            ErrorCode::Internal => (StatusCode::INTERNAL_SERVER_ERROR, None),
            ErrorCode::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, Some((RETRY_AFTER, "5"))),
        };
        (status, AppendHeaders(header), Json(self)).into_response()
    }
}
