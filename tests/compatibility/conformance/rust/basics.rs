//! Simple handlers: payloads, headers, errors, retries, visibility.

use std::collections::BTreeMap;

use restate_sdk::context::RequestTarget;
use restate_sdk::prelude::*;

use crate::Argument;
use crate::ledger::Ledger;

#[restate_sdk::service]
pub trait Basics {
    async fn echo(payload: Vec<u8>) -> HandlerResult<Vec<u8>>;
    async fn greet(name: String) -> HandlerResult<String>;
    async fn headers() -> HandlerResult<Json<BTreeMap<String, String>>>;
    async fn no_output() -> HandlerResult<()>;
    async fn private(name: String) -> HandlerResult<String>;
    async fn call_private(name: String) -> HandlerResult<String>;
}

pub struct BasicHandlers {
    pub prefix: String,
    pub ledger: Ledger,
}

impl Basics for BasicHandlers {
    async fn echo(&self, _: Context<'_>, payload: Vec<u8>) -> HandlerResult<Vec<u8>> {
        Ok(payload)
    }

    async fn greet(&self, _: Context<'_>, name: String) -> HandlerResult<String> {
        Ok(format!("hello {name}"))
    }

    async fn headers(&self, ctx: Context<'_>) -> HandlerResult<Json<BTreeMap<String, String>>> {
        let headers = ctx.headers().iter();
        Ok(Json(
            headers
                .map(|(name, value)| (name.to_string(), value.clone()))
                .collect(),
        ))
    }

    async fn no_output(&self, ctx: Context<'_>) -> HandlerResult<()> {
        self.ledger.add("no_output", ctx.invocation_id());
        Ok(())
    }

    async fn private(&self, _: Context<'_>, name: String) -> HandlerResult<String> {
        Ok(format!("private {name}"))
    }

    async fn call_private(&self, ctx: Context<'_>, name: String) -> HandlerResult<String> {
        let target = RequestTarget::service(format!("{}Basics", self.prefix), "private");
        Ok(ctx.request::<_, String>(target, name).call().await?)
    }
}

#[restate_sdk::service]
pub trait Hidden {
    async fn greet(name: String) -> HandlerResult<String>;
}

pub struct HiddenHandlers;

impl Hidden for HiddenHandlers {
    async fn greet(&self, _: Context<'_>, name: String) -> HandlerResult<String> {
        Ok(format!("hidden {name}"))
    }
}

#[restate_sdk::service]
pub trait Failing {
    async fn terminal_error(failure: Json<Argument>) -> HandlerResult<()>;
    async fn first_attempts(arg: Json<Argument>) -> HandlerResult<u32>;
    async fn pause_after_retries(key: String) -> HandlerResult<u32>;
    async fn kill_after_retries(key: String) -> HandlerResult<u32>;
}

pub struct FailingHandlers(pub Ledger);

impl FailingHandlers {
    fn fail_until_fixed(&self, key: &str) -> HandlerResult<u32> {
        let attempt = self.0.add(key, "");
        if self.0.count(&format!("{key} fixed")) == 0 {
            return Err("not fixed yet".into());
        }
        Ok(attempt as u32)
    }
}

impl Failing for FailingHandlers {
    async fn terminal_error(&self, _: Context<'_>, failure: Json<Argument>) -> HandlerResult<()> {
        let Json(failure) = failure;
        Err(TerminalError::new_with_code(failure.code, failure.message).into())
    }

    async fn first_attempts(&self, _: Context<'_>, arg: Json<Argument>) -> HandlerResult<u32> {
        self.0.fail_first(&arg.0.key, arg.0.times)
    }

    async fn pause_after_retries(&self, _: Context<'_>, key: String) -> HandlerResult<u32> {
        self.fail_until_fixed(&key)
    }

    async fn kill_after_retries(&self, _: Context<'_>, key: String) -> HandlerResult<u32> {
        self.fail_until_fixed(&key)
    }
}
