//! Measures and limits times. The caller passes the present time.

mod adaptive_timeout;
mod histogram;
mod rate_limiter;

pub use self::adaptive_timeout::AdaptiveTimeout;
pub use self::histogram::Histogram;
pub(crate) use self::rate_limiter::RateLimiter;
