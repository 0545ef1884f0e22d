//! Virtual objects: operations on eager and lazy state, and exclusive handlers.

use std::collections::BTreeMap;

use restate_sdk::prelude::*;
use serde_json::{Value, json};

use crate::ledger::Ledger;

#[restate_sdk::object]
pub trait Store {
    async fn add(amount: i32) -> HandlerResult<i32>;
    #[shared]
    async fn total() -> HandlerResult<i32>;
    async fn write(entries: Json<BTreeMap<String, Value>>) -> HandlerResult<()>;
    #[shared]
    async fn read(name: String) -> HandlerResult<Json<Value>>;
    #[shared]
    async fn names() -> HandlerResult<Json<Vec<String>>>;
    async fn clear(name: String) -> HandlerResult<()>;
    async fn clear_all() -> HandlerResult<()>;
    async fn all_operations(key: String) -> HandlerResult<Json<Vec<Value>>>;
    async fn write_empty() -> HandlerResult<()>;
    #[shared]
    async fn read_length(name: String) -> HandlerResult<i32>;
    async fn write_then_fail(amount: i32) -> HandlerResult<()>;
}

pub struct StoreHandlers(pub Ledger);

impl Store for StoreHandlers {
    async fn add(&self, ctx: ObjectContext<'_>, amount: i32) -> HandlerResult<i32> {
        let total = ctx.get("total").await?.unwrap_or(0) + amount;
        ctx.set("total", total);
        Ok(total)
    }

    async fn total(&self, ctx: SharedObjectContext<'_>) -> HandlerResult<i32> {
        Ok(ctx.get("total").await?.unwrap_or(0))
    }

    async fn write(
        &self,
        ctx: ObjectContext<'_>,
        Json(entries): Json<BTreeMap<String, Value>>,
    ) -> HandlerResult<()> {
        for (name, value) in entries {
            ctx.set(&name, Json(value));
        }
        Ok(())
    }

    async fn read(&self, ctx: SharedObjectContext<'_>, name: String) -> HandlerResult<Json<Value>> {
        Ok(ctx.get(&name).await?.unwrap_or(Json(Value::Null)))
    }

    async fn names(&self, ctx: SharedObjectContext<'_>) -> HandlerResult<Json<Vec<String>>> {
        Ok(Json(ctx.get_keys().await?))
    }

    async fn clear(&self, ctx: ObjectContext<'_>, name: String) -> HandlerResult<()> {
        ctx.clear(&name);
        Ok(())
    }

    async fn clear_all(&self, ctx: ObjectContext<'_>) -> HandlerResult<()> {
        ctx.clear_all();
        Ok(())
    }

    /// Uses all state operations in one invocation. The second attempt replays them.
    async fn all_operations(
        &self,
        ctx: ObjectContext<'_>,
        key: String,
    ) -> HandlerResult<Json<Vec<Value>>> {
        let get = async |name: &'static str| -> Result<Value, TerminalError> {
            Ok(ctx
                .get::<Json<Value>>(name)
                .await?
                .map_or(Value::Null, |Json(value)| value))
        };
        let names = async || -> Result<Value, TerminalError> {
            let mut names = ctx.get_keys().await?;
            names.sort();
            Ok(json!(names))
        };
        let mut results = vec![get("a").await?, names().await?];
        ctx.set("a", Json(1));
        ctx.set("b", Json("two"));
        results.extend([get("a").await?, names().await?]);
        ctx.clear("a");
        results.extend([get("a").await?, get("b").await?]);
        ctx.clear_all();
        results.extend([get("b").await?, names().await?]);
        ctx.set("c", Json([3]));
        if self.0.add(&key, "") == 1 {
            return Err("the first attempt fails".into());
        }
        Ok(Json(results))
    }

    async fn write_empty(&self, ctx: ObjectContext<'_>) -> HandlerResult<()> {
        ctx.set("empty", Vec::<u8>::new());
        Ok(())
    }

    async fn read_length(&self, ctx: SharedObjectContext<'_>, name: String) -> HandlerResult<i32> {
        Ok(ctx
            .get::<Vec<u8>>(&name)
            .await?
            .map_or(-1, |value| value.len() as i32))
    }

    async fn write_then_fail(&self, ctx: ObjectContext<'_>, amount: i32) -> HandlerResult<()> {
        ctx.set("total", amount);
        Err(TerminalError::new_with_code(418, "after the write").into())
    }
}

#[restate_sdk::object]
pub trait Queue {
    async fn process(label: String) -> HandlerResult<i32>;
    async fn hold(key: String) -> HandlerResult<String>;
    #[shared]
    async fn processed() -> HandlerResult<i32>;
}

pub struct QueueHandlers(pub Ledger);

impl Queue for QueueHandlers {
    /// Adds its start and its end to the ledger, so that tests can detect overlaps.
    async fn process(&self, ctx: ObjectContext<'_>, label: String) -> HandlerResult<i32> {
        let key = format!("queue {}", ctx.key());
        self.0.add(&key, &format!("start {label}"));
        let processed = ctx.get("processed").await?.unwrap_or(0) + 1;
        ctx.set("processed", processed);
        let end = async || {
            self.0.add(&key, &format!("end {label}"));
            Ok(())
        };
        ctx.run(end).await?;
        Ok(processed)
    }

    /// Keeps the key locked until its awakeable is resolved.
    async fn hold(&self, ctx: ObjectContext<'_>, key: String) -> HandlerResult<String> {
        let (id, promise) = ctx.awakeable::<String>();
        self.0.add(&key, &id);
        Ok(promise.await?)
    }

    async fn processed(&self, ctx: SharedObjectContext<'_>) -> HandlerResult<i32> {
        Ok(ctx.get("processed").await?.unwrap_or(0))
    }
}
