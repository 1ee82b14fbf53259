//! Connects to one peer in two ways, as Happy Eyeballs (RFC 8305) does with two address families.

use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, TryFutureExt, select_ok};

/// How long the preferred attempt runs alone, unless it fails earlier.
pub const HEAD_START: Duration = Duration::from_millis(250);

/// The first success of `preferred` or any of `others`. If all fail, it returns the error of `preferred`.
pub fn first_success<'a, T: Send + 'a, E: Send + 'a>(
    mut preferred: BoxFuture<'a, Result<T, E>>,
    others: Vec<BoxFuture<'a, Result<T, E>>>,
) -> BoxFuture<'a, Result<T, E>> {
    if others.is_empty() {
        return preferred;
    }
    let mut others = select_ok(others).map_ok(|(value, _)| value).boxed();
    Box::pin(async move {
        let early = tokio::time::timeout(HEAD_START, &mut preferred).await;
        let result = match early {
            Ok(result) => result,
            Err(_) => tokio::select! {
                biased;
                result = &mut preferred => result,
                other = &mut others => return if other.is_ok() { other } else { preferred.await },
            },
        };
        match result {
            Ok(value) => Ok(value),
            Err(error) => others.await.map_err(|_| error),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(milliseconds: u64, result: Result<u8, u8>) -> BoxFuture<'static, Result<u8, u8>> {
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(milliseconds)).await;
            result
        })
    }

    #[tokio::test(start_paused = true)]
    async fn the_preferred_attempt_has_a_head_start_and_names_the_error() {
        assert_eq!(first_success(after(300, Ok(1)), vec![after(100, Ok(2))]).await, Ok(1));
        assert_eq!(first_success(after(900, Ok(1)), vec![after(0, Err(2)), after(100, Ok(3))]).await, Ok(3));
        assert_eq!(first_success(after(900, Ok(1)), vec![after(0, Err(2))]).await, Ok(1));
        assert_eq!(first_success(after(0, Err(1)), vec![after(900, Ok(2))]).await, Ok(2));
        assert_eq!(first_success(after(0, Err(1)), vec![after(900, Err(2))]).await, Err(1));
    }
}
