//! Runs an actor on operating-system threads of its own.

use std::future::Future;
use std::panic::resume_unwind;

use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::BoxError;

/// Runs `actor`, and all tasks that it spawns, on a thread of its own. Then no other task of this
/// process can delay the actor, only the operating system's scheduler. This future ends when the
/// actor ends, and panics if the actor panics. If this future is dropped, the actor ends at its
/// next await.
///
/// # Errors
/// If the actor fails, or if the thread can't be started.
pub async fn run_on_dedicated_thread<F>(name: &'static str, actor: F) -> Result<(), BoxError>
where
    F: Future<Output = Result<(), BoxError>> + Send + 'static,
{
    run_on_new_runtime(name, Builder::new_current_thread(), actor).await
}

/// Like [`run_on_dedicated_thread`], for an actor that spawns many tasks, such as a listener. The tasks run
/// on further threads. Of these there is one more than there are processors, so that a listener never
/// takes all of them.
///
/// # Errors
/// If the actor fails, or if the threads can't be started.
pub async fn run_on_dedicated_pool<F>(name: &'static str, actor: F) -> Result<(), BoxError>
where
    F: Future<Output = Result<(), BoxError>> + Send + 'static,
{
    let mut builder = Builder::new_multi_thread();
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    builder.thread_name(name).worker_threads(processors + 1);
    run_on_new_runtime(name, builder, actor).await
}

async fn run_on_new_runtime<F>(
    name: &'static str,
    mut runtime: Builder,
    actor: F,
) -> Result<(), BoxError>
where
    F: Future<Output = Result<(), BoxError>> + Send + 'static,
{
    let token = CancellationToken::new();
    // If the caller drops this future, `_guard` cancels the token, which ends the actor.
    let (caller_gone, _guard) = (token.clone(), token.drop_guard());
    let (ended, end) = oneshot::channel();
    let actor = actor.instrument(tracing::Span::current());
    let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        let runtime = runtime.enable_all().build()?;
        let result = runtime.block_on(caller_gone.run_until_cancelled_owned(actor));
        // Dropping the runtime ends the tasks that the actor has spawned. Only then has the actor
        // ended.
        drop(runtime);
        // If the caller's future was dropped, there is no receiver.
        let _ = ended.send(());
        result.unwrap_or(Ok(()))
    })?;
    // The thread sends no message if the actor has panicked, or if the runtime could not be built.
    // The join below returns the reason.
    let _ = end.await;
    // The thread has nothing left to do but to return, so this does not block.
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::thread::current;

    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn an_actor_runs_on_its_own_thread_and_returns_its_error() {
        let actor = async {
            let spawned = tokio::spawn(async { current().name().map(str::to_owned) }).await?;
            Err(format!("{:?} and {spawned:?}", current().name()).into())
        };
        let ended = run_on_dedicated_thread("desk", actor).await.unwrap_err();
        assert_eq!(ended.to_string(), r#"Some("desk") and Some("desk")"#);
    }

    #[tokio::test]
    async fn spawned_tasks_run_on_further_threads_with_the_actors_name() {
        let actor = async {
            let spawned =
                tokio::spawn(async { (current().id(), current().name() == Some("crowd")) });
            let (thread, is_named) = spawned.await?;
            Err(format!("{}", is_named && thread != current().id()).into())
        };
        // An actor returns only errors, so this one returns the result of its check as an error.
        assert_eq!(run_on_dedicated_pool("crowd", actor).await.unwrap_err().to_string(), "true");
    }

    #[tokio::test]
    async fn a_panic_of_the_actor_reaches_the_waiting_task() {
        let task = tokio::spawn(run_on_dedicated_thread("desk", async { panic!("no desk") }));
        let panic = task.await.unwrap_err().into_panic();
        assert_eq!(panic.downcast_ref::<&str>(), Some(&"no desk"));
    }

    #[tokio::test]
    async fn an_actor_ends_when_its_future_is_dropped() {
        let (held, mut ended) = mpsc::channel::<()>(1);
        let task = tokio::spawn(run_on_dedicated_thread("desk", async move {
            held.send(()).await?;
            pending::<()>().await;
            drop(held);
            Ok(())
        }));
        assert_eq!(ended.recv().await, Some(()));
        task.abort();
        assert_eq!(ended.recv().await, None);
    }
}
