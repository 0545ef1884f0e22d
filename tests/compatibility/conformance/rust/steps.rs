//! Durable steps: retries, errors, long journals, changed code.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use restate_sdk::prelude::*;
use serde_json::{Value, json};

use crate::ledger::Ledger;
use crate::{Argument, failure};

const RETRY_INTERVAL: Duration = Duration::from_millis(10);
const FIRST_ATTEMPT: &str = "the first attempt fails";

#[restate_sdk::service]
pub trait Steps {
    async fn once(arg: Json<Argument>) -> HandlerResult<Json<Value>>;
    async fn retried(arg: Json<Argument>) -> HandlerResult<u32>;
    async fn terminal_error(arg: Json<Argument>) -> HandlerResult<Json<Value>>;
    async fn exhausted_retries(arg: Json<Argument>) -> HandlerResult<Json<Value>>;
    async fn many(arg: Json<Argument>) -> HandlerResult<u32>;
    async fn parallel(arg: Json<Argument>) -> HandlerResult<Json<Vec<u32>>>;
    async fn changed_code(key: String) -> HandlerResult<String>;
    async fn random_values(key: String) -> HandlerResult<String>;
    async fn random_step(key: String) -> HandlerResult<f64>;
}

pub struct StepHandlers(pub Ledger);

fn retries() -> RunRetryPolicy {
    RunRetryPolicy::new()
        .initial_delay(RETRY_INTERVAL)
        .exponentiation_factor(1.0)
}

impl Steps for StepHandlers {
    async fn once(&self, ctx: Context<'_>, arg: Json<Argument>) -> HandlerResult<Json<Value>> {
        let step = async || {
            self.0.add(&arg.0.key, "");
            Ok(Json(arg.0.value.clone()))
        };
        Ok(ctx.run(step).await?)
    }

    async fn retried(&self, ctx: Context<'_>, arg: Json<Argument>) -> HandlerResult<u32> {
        let step = async || self.0.fail_first(&arg.0.key, arg.0.times);
        Ok(ctx.run(step).retry_policy(retries()).await?)
    }

    async fn terminal_error(
        &self,
        ctx: Context<'_>,
        Json(arg): Json<Argument>,
    ) -> HandlerResult<Json<Value>> {
        let step = async || -> HandlerResult<()> {
            self.0.add(&arg.key, "");
            Err(TerminalError::new_with_code(arg.code, arg.message.clone()).into())
        };
        Ok(Json(match ctx.run(step).await {
            Ok(()) => json!({"value": null}),
            Err(error) => failure(&error),
        }))
    }

    async fn exhausted_retries(
        &self,
        ctx: Context<'_>,
        Json(arg): Json<Argument>,
    ) -> HandlerResult<Json<Value>> {
        let step = async || -> HandlerResult<()> {
            Err(format!("attempt {} fails", self.0.add(&arg.key, "")).into())
        };
        let policy = retries().max_attempts(arg.max_attempts);
        Ok(Json(match ctx.run(step).retry_policy(policy).await {
            Ok(()) => json!({"value": null}),
            Err(error) => json!({"code": error.code(), "attempts": self.0.count(&arg.key)}),
        }))
    }

    /// Runs `count` steps of `size` characters, fails once, and returns the total size.
    async fn many(&self, ctx: Context<'_>, Json(arg): Json<Argument>) -> HandlerResult<u32> {
        let mut total = 0;
        for index in 0..arg.count {
            let step = async || {
                self.0.add(&format!("{} step", arg.key), &index.to_string());
                Ok("x".repeat(arg.size))
            };
            total += ctx.run(step).await?.len();
        }
        if self.0.add(&format!("{} attempt", arg.key), "") == 1 {
            return Err(FIRST_ATTEMPT.into());
        }
        Ok(total as u32)
    }

    async fn parallel(
        &self,
        ctx: Context<'_>,
        Json(arg): Json<Argument>,
    ) -> HandlerResult<Json<Vec<u32>>> {
        let step = |index: u32| {
            let (ledger, key) = (self.0.clone(), arg.key.clone());
            ctx.run(async move || {
                ledger.add(&key, &index.to_string());
                Ok(index * index)
            })
        };
        let pending: Vec<_> = (0..arg.count).map(step).collect();
        let mut squares = vec![];
        for square in pending {
            squares.push(square.await?);
        }
        Ok(Json(squares))
    }

    /// Sleeps in its second attempt only, so that the journal doesn't match the code.
    async fn changed_code(&self, ctx: Context<'_>, key: String) -> HandlerResult<String> {
        let attempt = self.0.add(&key, "");
        if attempt == 2 {
            ctx.sleep(RETRY_INTERVAL).await?;
        }
        let value = ctx.run(async || Ok(format!("attempt {attempt}"))).await?;
        if attempt == 1 {
            return Err(FIRST_ATTEMPT.into());
        }
        Ok(value)
    }

    async fn random_values(&self, mut ctx: Context<'_>, key: String) -> HandlerResult<String> {
        let step = async || Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as u64);
        let now = ctx.run(step).await?;
        let values = format!("{} {} {now}", ctx.rand_uuid(), ctx.rand().random::<f64>());
        if self.0.add(&key, &values) == 1 {
            return Err(FIRST_ATTEMPT.into());
        }
        ctx.sleep(Duration::from_millis(300)).await?;
        Ok(values)
    }

    async fn random_step(&self, ctx: Context<'_>, key: String) -> HandlerResult<f64> {
        let value: f64 = ctx
            .run(async || Ok(restate_sdk::rand::random::<f64>()))
            .await?;
        self.0.add(&key, &value.to_string());
        let next = async || {
            self.0.add(&format!("{key} next step"), "");
            Ok(())
        };
        ctx.run(next).await?;
        if self.0.count(&key) == 1 {
            return Err(FIRST_ATTEMPT.into());
        }
        Ok(value)
    }
}

#[restate_sdk::service]
pub trait Versioned {
    async fn pinned(key: String) -> HandlerResult<Json<Vec<String>>>;
}

pub struct VersionedHandlers {
    pub ledger: Ledger,
    pub version: String,
}

impl Versioned for VersionedHandlers {
    /// Returns the code's version in the first and in the last attempt.
    async fn pinned(&self, ctx: Context<'_>, key: String) -> HandlerResult<Json<Vec<String>>> {
        let first_version = ctx.run(async || Ok(self.version.clone())).await?;
        let (id, promise) = ctx.awakeable::<String>();
        self.ledger.add(&key, &id);
        promise.await?;
        Ok(Json(vec![first_version, self.version.clone()]))
    }
}
