//! The pages of the HTTP server: their paths, and their responses.

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{ALLOW, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST, HeaderValue};
use hyper::{Method, Request, Response, StatusCode, Version};

use super::registry::MetricRegistry;
use super::text;

/// A response. Its clones share the body.
pub(super) type PageResponse = Response<Full<Bytes>>;

const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Endpoint {
    Metrics,
    /// The page for people.
    Page,
    /// The data of that page.
    Overview,
    /// Whether the node's lanes turn. If not, a restart may help.
    Live,
    /// Whether the node can serve. If not, a restart alone does not help.
    Ready,
    /// Whether the engine beside the node leads.
    Leader,
}

/// Returns the requested page, or the status and the text of a refusal.
pub(super) fn route<B>(request: &Request<B>, is_allowed: bool) -> Result<Endpoint, (StatusCode, &'static str)> {
    if request.version() == Version::HTTP_11 && !request.headers().contains_key(HOST) {
        return Err((StatusCode::BAD_REQUEST, "not a valid HTTP/1.1 request\n"));
    }
    let page = match request.uri().path() {
        "/" => Endpoint::Page,
        "/overview.json" => Endpoint::Overview,
        "/metrics" => Endpoint::Metrics,
        "/health/live" => Endpoint::Live,
        "/health" | "/health/ready" => Endpoint::Ready,
        "/health/leader" => Endpoint::Leader,
        _ => {
            return Err((
                StatusCode::NOT_FOUND,
                "the pages are /, /metrics, /health/leader, /health/live and /health/ready\n",
            ));
        }
    };
    if request.method() != Method::GET {
        return Err((StatusCode::METHOD_NOT_ALLOWED, "only GET\n"));
    }
    if !is_allowed {
        return Err((StatusCode::FORBIDDEN, "the certificate has no role in security.roles of this node\n"));
    }
    Ok(page)
}

pub(super) fn render(registry: &MetricRegistry, page: Endpoint) -> PageResponse {
    if let Some(figures) = &registry.backup {
        let text = figures.lock().unwrap_or_else(std::sync::PoisonError::into_inner).render();
        return match page {
            Endpoint::Metrics => response(StatusCode::OK, text::CONTENT_TYPE, text),
            _ => refusal(StatusCode::NOT_FOUND, "a backup has only the page /metrics\n"),
        };
    }
    let health = match page {
        Endpoint::Metrics => return response(StatusCode::OK, text::CONTENT_TYPE, registry.metrics()),
        Endpoint::Page => return response(StatusCode::OK, "text/html; charset=utf-8", include_str!("overview.html")),
        Endpoint::Overview => return response(StatusCode::OK, "application/json", registry.overview()),
        Endpoint::Live => registry.live().map(|()| String::new()),
        Endpoint::Ready => registry.ready().map(|()| registry.warnings()),
        Endpoint::Leader => registry.why_not_leading().map_or(Ok(String::new()), Err),
    };
    match health {
        Ok(warnings) => response(StatusCode::OK, PLAIN_TEXT, format!("ok\n{warnings}")),
        Err(why) => response(StatusCode::SERVICE_UNAVAILABLE, PLAIN_TEXT, why),
    }
}

/// Returns the answer of a node that is starting, unless the page needs its lanes.
pub(super) fn render_starting(page: Endpoint) -> Option<PageResponse> {
    match page {
        Endpoint::Live => Some(response(StatusCode::OK, PLAIN_TEXT, "ok\n")),
        Endpoint::Ready | Endpoint::Leader => Some(refusal(StatusCode::SERVICE_UNAVAILABLE, "the node is starting\n")),
        Endpoint::Metrics | Endpoint::Page | Endpoint::Overview => None,
    }
}

pub(super) fn refusal(status: StatusCode, text: &'static str) -> PageResponse {
    let mut response = response(status, PLAIN_TEXT, text);
    response.headers_mut().insert(CONTENT_LENGTH, text.len().into());
    if status == StatusCode::METHOD_NOT_ALLOWED {
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    }
    response
}

/// Encodes the refusal of a request that hyper does not answer: an incomplete request, or HTTP/2.
pub(super) fn encode_refusal(status: StatusCode, text: &str) -> String {
    let headers = format!("Content-Type: {PLAIN_TEXT}\r\nContent-Length: {}\r\nConnection: close", text.len());
    format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n{text}")
}

fn response(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> PageResponse {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}
