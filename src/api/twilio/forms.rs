//! Reads the parameters of a request from its body and its query.

use axum::body::{Body, to_bytes};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use bytes::Bytes;
use callring_runtime::http::chunks;
use callring_runtime::http::server::{HttpError, bad_request};
use callring_twiml::Form;
use multer::Multipart;

use super::TwilioError;
use crate::api::BODY_BYTES_MAX;

/// Decodes `multipart/form-data`, which earlier versions of Twilio's SDK for Node send.
async fn multipart(body: Bytes, boundary: String) -> multer::Result<Form> {
    let mut parts = Multipart::new(chunks::of(body), boundary);
    let mut form = Form::default();
    while let Some(field) = parts.next_field().await? {
        let name = field.name().unwrap_or_default().to_owned();
        let value = field.bytes().await?;
        form.0
            .push((name, String::from_utf8_lossy(&value).into_owned()));
    }
    Ok(form)
}

pub(super) async fn read(head: &Parts, body: Body) -> Result<Form, TwilioError> {
    let body = to_bytes(body, BODY_BYTES_MAX).await.map_err(|_| {
        let reason = "the request is larger than 32 KiB".to_owned();
        HttpError(StatusCode::PAYLOAD_TOO_LARGE, reason)
    })?;

    let content_type = head
        .headers
        .get(CONTENT_TYPE)
        .and_then(|content_type| content_type.to_str().ok());
    let mut form = match multer::parse_boundary(content_type.unwrap_or_default()) {
        Ok(boundary) if !body.is_empty() => multipart(body, boundary).await.map_err(bad_request)?,
        _ => Form::parse(&body),
    };

    let query = head.uri.query().unwrap_or_default();
    form.0.extend(Form::parse(query.as_bytes()).0);
    Ok(form)
}
