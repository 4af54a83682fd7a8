//! Starts tokio tasks without compiling tokio's task machinery again for each of them.
//!
//! tokio compiles that machinery for every type of future or closure that it is given. These functions erase the type
//! first, at the cost of an allocation, so code that runs for each packet or proxied request calls tokio directly.

use std::any::Any;
use std::pin::Pin;

use tokio::task::{JoinError, JoinHandle};

/// Like [`tokio::spawn`].
pub fn spawn_task<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let work: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(work);
    tokio::spawn(work)
}

/// Like [`tokio::task::spawn_blocking`]: the work starts at once, and continues if the result is dropped.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Send + 'static {
    let running = spawn_erased(Box::new(move || Box::new(work())));
    async { Ok(*running.await?.downcast().expect("the work returns a T")) }
}

type Output = Box<dyn Any + Send>;

fn spawn_erased(work: Box<dyn FnOnce() -> Output + Send>) -> JoinHandle<Output> {
    tokio::task::spawn_blocking(work)
}
