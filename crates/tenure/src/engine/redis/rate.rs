//! Rate limits, each of which is one string that expires when it is idle.

use super::Redis;
use super::connection::Request;
use super::lock::scripts::RATE;
use super::resp::{Encoder, Value};
use super::server_error::unexpected;
use crate::base::error::Result;
use crate::contract::{RateReply, RateRequest};
use crate::engine_common::rate;

impl Redis {
    pub(super) async fn take_rate(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        let RateRequest { name, reset, takes } = request;
        let mut call = Encoder::with_capacity(192 + 64 * takes.len());
        RATE.call(&mut call, 1, 1 + 4 * takes.len())
            .parts(&self.names(name)?.rate())
            .number(u64::from(*reset));
        for number in takes.iter().flat_map(rate::numbers) {
            call.number(number.unsigned_abs());
        }
        let reply = self.commands.request(Request::script(&RATE, call)).await?;
        let read = |pair: &[Value]| match pair {
            [Value::Int(delay), Value::Int(remaining)] => Ok(rate::reply(*delay, *remaining)),
            other => Err(unexpected(other)),
        };
        reply.list()?.chunks(2).map(read).collect()
    }
}
