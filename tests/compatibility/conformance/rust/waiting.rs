//! Handlers that wait for sleeps, awakeables, signals and promises.

use std::time::Duration;

use restate_sdk::prelude::*;
use serde_json::{Value, json};

use crate::ledger::Ledger;
use crate::{Argument, failure};

#[restate_sdk::service]
pub trait Waiting {
    async fn sleep(arg: Json<Argument>) -> HandlerResult<String>;
    async fn race(arg: Json<Argument>) -> HandlerResult<String>;
    async fn two_awakeables(key: String) -> HandlerResult<Json<[String; 2]>>;
    async fn awakeable(key: String) -> HandlerResult<Json<Value>>;
    async fn resolve(arg: Json<Argument>) -> HandlerResult<()>;
    async fn reject(arg: Json<Argument>) -> HandlerResult<()>;
    async fn signal(arg: Json<Argument>) -> HandlerResult<Json<Vec<Value>>>;
    async fn resolve_signal(arg: Json<Argument>) -> HandlerResult<()>;
    async fn reject_signal(arg: Json<Argument>) -> HandlerResult<()>;
}

pub struct WaitingHandlers(pub Ledger);

impl Waiting for WaitingHandlers {
    async fn sleep(&self, ctx: Context<'_>, Json(arg): Json<Argument>) -> HandlerResult<String> {
        self.0.add(&arg.key, "");
        ctx.sleep(Duration::from_millis(arg.ms)).await?;
        Ok("slept".into())
    }

    async fn race(&self, ctx: Context<'_>, Json(arg): Json<Argument>) -> HandlerResult<String> {
        let (id, promise) = ctx.awakeable::<String>();
        self.0.add(&arg.key, &id);
        restate_sdk::select! {
            value = promise => Ok(value?),
            _ = ctx.sleep(Duration::from_millis(arg.ms)) => Ok("timeout".into()),
        }
    }

    async fn two_awakeables(
        &self,
        ctx: Context<'_>,
        key: String,
    ) -> HandlerResult<Json<[String; 2]>> {
        let (first_id, first) = ctx.awakeable::<String>();
        let (second_id, second) = ctx.awakeable::<String>();
        self.0.add(&key, &format!("{first_id} {second_id}"));
        Ok(Json([first.await?, second.await?]))
    }

    async fn awakeable(&self, ctx: Context<'_>, key: String) -> HandlerResult<Json<Value>> {
        let (id, promise) = ctx.awakeable::<Json<Value>>();
        self.0.add(&key, &id);
        Ok(Json(match promise.await {
            Ok(Json(value)) => json!({"value": value}),
            Err(error) => failure(&error),
        }))
    }

    async fn resolve(&self, ctx: Context<'_>, Json(arg): Json<Argument>) -> HandlerResult<()> {
        ctx.resolve_awakeable(&arg.id, Json(arg.value));
        Ok(())
    }

    async fn reject(&self, ctx: Context<'_>, Json(arg): Json<Argument>) -> HandlerResult<()> {
        ctx.reject_awakeable(&arg.id, TerminalError::new(arg.reason));
        Ok(())
    }

    /// Waits for several signals of the same name.
    async fn signal(
        &self,
        ctx: Context<'_>,
        Json(arg): Json<Argument>,
    ) -> HandlerResult<Json<Vec<Value>>> {
        self.0.add(&arg.key, ctx.invocation_id());
        let mut results = vec![];
        for _ in 0..arg.times {
            results.push(match ctx.signal::<Json<Value>>(&arg.name).await {
                Ok(Json(value)) => value,
                Err(error) => json!(format!("{} {}", error.code(), error.message())),
            });
        }
        Ok(Json(results))
    }

    async fn resolve_signal(
        &self,
        ctx: Context<'_>,
        Json(arg): Json<Argument>,
    ) -> HandlerResult<()> {
        ctx.invocation_handle(arg.id)
            .signal(arg.name)
            .resolve(Json(arg.value));
        Ok(())
    }

    async fn reject_signal(
        &self,
        ctx: Context<'_>,
        Json(arg): Json<Argument>,
    ) -> HandlerResult<()> {
        ctx.invocation_handle(arg.id)
            .signal(arg.name)
            .reject(TerminalError::new(arg.reason));
        Ok(())
    }
}

#[restate_sdk::workflow]
pub trait Workflow {
    async fn run(value: String) -> HandlerResult<String>;
    #[shared]
    async fn approve(decision: String) -> HandlerResult<()>;
    #[shared]
    async fn reject(reason: String) -> HandlerResult<()>;
    #[shared]
    async fn peek() -> HandlerResult<Json<Option<String>>>;
    #[shared]
    async fn wait() -> HandlerResult<String>;
    #[shared]
    async fn status() -> HandlerResult<Json<Option<String>>>;
}

pub struct WorkflowHandlers;

impl Workflow for WorkflowHandlers {
    async fn run(&self, ctx: WorkflowContext<'_>, value: String) -> HandlerResult<String> {
        ctx.set("status", "waiting".to_string());
        let decision = match ctx.promise::<String>("decision").await {
            Ok(decision) => decision,
            Err(error) => format!("{} {}", error.code(), error.message()),
        };
        ctx.set("status", "done".to_string());
        Ok(format!("{value} {decision}"))
    }

    async fn approve(&self, ctx: SharedWorkflowContext<'_>, decision: String) -> HandlerResult<()> {
        ctx.resolve_promise("decision", decision);
        Ok(())
    }

    async fn reject(&self, ctx: SharedWorkflowContext<'_>, reason: String) -> HandlerResult<()> {
        ctx.reject_promise("decision", TerminalError::new(reason));
        Ok(())
    }

    async fn peek(&self, ctx: SharedWorkflowContext<'_>) -> HandlerResult<Json<Option<String>>> {
        Ok(Json(ctx.peek_promise::<String>("decision").await?))
    }

    async fn wait(&self, ctx: SharedWorkflowContext<'_>) -> HandlerResult<String> {
        Ok(ctx.promise::<String>("decision").await?)
    }

    async fn status(&self, ctx: SharedWorkflowContext<'_>) -> HandlerResult<Json<Option<String>>> {
        Ok(Json(ctx.get::<String>("status").await?))
    }
}
