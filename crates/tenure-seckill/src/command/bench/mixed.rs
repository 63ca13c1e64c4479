//! Generates new orders and sold-out requests on the same connections, in an open loop.
//!
//! The generator shares its cores with what it measures. So it signs all requests beforehand, and reads only the status
//! and the length of each response.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use hdrhistogram::Histogram;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep_until, timeout};

use super::node::{ITEM, Node, SOLD_OUT_ITEM, one_unit_of};
use super::traffic::{Sample, Samples, TIMER_RESOLUTION};
use crate::Result;
use crate::command::client::{latency_histogram, micros};
use crate::command::shop::RETRY_TIMEOUT;

const CONNECTIONS: usize = 256;
/// The late buyers take turns. Each winner is a new buyer.
const LATE_BUYERS: u64 = 100_000;

/// The rates and the protocol of a load.
#[derive(Clone, Copy)]
pub(super) struct Mix {
    pub(super) orders_per_second: u32,
    pub(super) rejections_per_second: u32,
    /// How many requests a connection sends together. With more than one, they are pipelined.
    pub(super) requests_per_write: u64,
}

/// A load that is ready to be sent.
pub(super) struct Generator {
    mix: Mix,
    requests: u64,
    orders: Vec<String>,
    late_orders: Vec<String>,
    streams: Vec<TcpStream>,
}

/// What a load has achieved.
pub(super) struct Answers {
    pub(super) orders: Samples,
    /// The latencies of the requests that got 409, in microseconds.
    pub(super) rejections: Histogram<u64>,
    /// The time until the last response.
    pub(super) elapsed: Duration,
}

impl Answers {
    pub(super) fn rejections_per_second(&self) -> f64 {
        self.rejections.len() as f64 / self.elapsed.as_secs_f64()
    }
}

impl Mix {
    pub(super) fn protocol(self) -> String {
        match self.requests_per_write {
            1 => "HTTP/1.1, one request per packet".to_owned(),
            requests => format!("HTTP/1.1, {requests} pipelined"),
        }
    }

    fn per_second(self) -> u64 {
        u64::from(self.orders_per_second) + u64::from(self.rejections_per_second)
    }

    fn due(self, request: u64) -> Duration {
        Duration::from_micros(request * 1_000_000 / self.per_second())
    }

    /// Returns the number of the order that a request is, if it is one. The orders are spread evenly.
    fn order_number(self, request: u64) -> Option<u32> {
        let orders_before = |request| request * u64::from(self.orders_per_second) / self.per_second();
        let number = orders_before(request);
        u32::try_from(number).ok().filter(|_| orders_before(request + 1) > number)
    }
}

impl Generator {
    pub(super) async fn prepare(node: &Node, sale: &str, mix: Mix, duration: Duration) -> Result<Generator> {
        let address = node.url.trim_start_matches("http://");
        let requests_for = |item: &str, buyers: u64| {
            let body = one_unit_of(item).to_string();
            let request = |buyer| {
                format!(
                    "POST /sales/{sale}/orders HTTP/1.1\r\nhost: {address}\r\nauthorization: {}\r\n\
                     idempotency-key: first\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
                    node.shop.buyer_authorization(&format!("{item}-{buyer}")),
                    body.len()
                )
            };
            (0..buyers).map(request).collect()
        };
        let requests = mix.per_second() * duration.as_secs();
        let orders = requests_for(ITEM, u64::from(mix.orders_per_second) * duration.as_secs());
        let late_orders = requests_for(SOLD_OUT_ITEM, requests.min(LATE_BUYERS));
        let streams = try_join_all((0..CONNECTIONS).map(|_| TcpStream::connect(address))).await?;
        streams.iter().try_for_each(|stream| stream.set_nodelay(true))?;
        Ok(Generator { mix, requests, orders, late_orders, streams })
    }

    pub(super) async fn run(mut self) -> Result<Answers> {
        let streams = std::mem::take(&mut self.streams);
        let run = Run {
            generator: &self,
            start: Instant::now(),
            next_request: Cell::new(0),
            orders: RefCell::default(),
            rejections: RefCell::new(latency_histogram()),
        };
        try_join_all(streams.into_iter().map(|stream| run.serve_connection(stream))).await?;
        Ok(Answers {
            elapsed: run.start.elapsed(),
            orders: Samples(run.orders.into_inner()),
            rejections: run.rejections.into_inner(),
        })
    }

    fn text_of(&self, request: u64) -> &str {
        match self.mix.order_number(request) {
            Some(number) => &self.orders[number as usize],
            None => &self.late_orders[usize::try_from(request).unwrap_or(0) % self.late_orders.len()],
        }
    }
}

struct Run<'a> {
    generator: &'a Generator,
    start: Instant,
    next_request: Cell<u64>,
    orders: RefCell<Vec<Sample>>,
    rejections: RefCell<Histogram<u64>>,
}

impl Run<'_> {
    /// Whenever the connection is idle, it takes the next requests of the schedule and sends them when they are due.
    async fn serve_connection(&self, mut stream: TcpStream) -> Result<()> {
        let Generator { mix, requests, .. } = *self.generator;
        let mut buffer = Vec::new();
        while self.next_request.get() < requests {
            let first = self.next_request.get();
            let end = requests.min(first + mix.requests_per_write);
            self.next_request.set(end);
            sleep_until((self.start + mix.due(end - 1).saturating_sub(TIMER_RESOLUTION)).into()).await;
            for request in first..end {
                buffer.extend_from_slice(self.generator.text_of(request).as_bytes());
            }
            let sent = self.start.elapsed();
            stream.write_all(&buffer).await?;
            buffer.clear();
            timeout(RETRY_TIMEOUT, self.read_responses(&mut stream, &mut buffer, first..end, sent))
                .await
                .map_err(|_| "the node did not answer a request in time")??;
        }
        Ok(())
    }

    async fn read_responses(
        &self,
        stream: &mut TcpStream,
        buffer: &mut Vec<u8>,
        mut requests: std::ops::Range<u64>,
        sent: Duration,
    ) -> Result<()> {
        while !requests.is_empty() {
            buffer.reserve(16 * 1024);
            if stream.read_buf(buffer).await? == 0 {
                return Err("the node closed a connection".into());
            }
            let received = self.start.elapsed();
            let mut parsed = 0;
            while let Some((status, length)) = parse_response(&buffer[parsed..])?
                && let Some(request) = requests.next()
            {
                parsed += length;
                self.record(request, status, sent, received);
            }
            buffer.drain(..parsed);
        }
        Ok(())
    }

    fn record(&self, request: u64, status: u16, sent: Duration, received: Duration) {
        let mix = self.generator.mix;
        let due = mix.due(request);
        let latency = received - due.min(sent);
        if mix.order_number(request).is_some() {
            let send_delay = sent.saturating_sub(due);
            self.orders.borrow_mut().push(Sample { due, latency, send_delay, succeeded: status == 201 });
        } else if status == 409 {
            // The histogram grows as needed, so recording cannot fail.
            let _ = self.rejections.borrow_mut().record(micros(latency));
        }
    }
}

/// Returns the status and the length of the first response, if it is complete.
fn parse_response(bytes: &[u8]) -> Result<Option<(u16, usize)>> {
    let mut headers = [httparse::EMPTY_HEADER; 8];
    let mut response = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(head_length) = response.parse(bytes)? else { return Ok(None) };
    let header = response.headers.iter().find(|header| header.name == "content-length");
    let body_length: usize =
        std::str::from_utf8(header.ok_or("a response has no content-length")?.value)?.parse()?;
    let length = head_length + body_length;
    Ok(response.code.filter(|_| length <= bytes.len()).map(|status| (status, length)))
}
