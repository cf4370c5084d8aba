//! Limits rates and adapts timeouts. The caller passes the present time.

mod adaptive_timeout;
mod rate_limiter;

pub(crate) use self::adaptive_timeout::AdaptiveTimeout;
pub(crate) use self::rate_limiter::RateLimiter;
