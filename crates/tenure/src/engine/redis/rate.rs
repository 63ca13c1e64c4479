//! Rate limits, each of which is one string that expires when it is idle.

use super::Redis;
use super::connection::Request;
use super::lock::scripts::RATE;
use super::merge::Mergeable;
use super::resp::{Encoder, Value};
use super::server_error::unexpected;
use crate::base::error::Result;
use crate::contract::{RateReply, RateRequest};
use crate::engine_common::rate;

impl Redis {
    pub(super) async fn take_rate(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        request.check()?;
        let RateRequest { name, reset, takes, .. } = request;
        let mut call = Encoder::with_capacity(192 + 64 * takes.len());
        let name = self.names(name)?;
        let words = 2 + 4 * takes.len();
        RATE.call(&mut call, 1, words);
        let key = call.range_of(|call| call.parts(&name.rate()));
        let arguments = call.range_of(|call| {
            call.number(u64::from(*reset)).number(takes.len() as u64);
            for number in takes.iter().flat_map(rate::numbers) {
                call.number(number.unsigned_abs());
            }
            call
        });
        // A reset needs another permission, so it could fail after the script has changed other limits. On a cluster,
        // the keys would be in different slots.
        let is_mergeable = !reset && !self.is_cluster_node();
        let mergeable = is_mergeable.then_some(Mergeable::Take { key, arguments, words });
        let send = || self.commands.request(Request { mergeable, ..Request::script(&RATE, call) });
        let reply = self.rate_limits.run_alone(request, send).await?;
        let read = |pair: &[Value]| match pair {
            [Value::Int(delay), Value::Int(remaining)] => Ok(rate::reply(*delay, *remaining)),
            other => Err(unexpected(other)),
        };
        match reply.list()? {
            [limit] => limit.list()?.chunks(2).map(read).collect(),
            other => Err(unexpected(other)),
        }
    }
}
