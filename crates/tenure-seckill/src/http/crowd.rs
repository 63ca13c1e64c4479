//! A crowd sends the same basket, and gets the same rejection. Each thread keeps its last ones, because parsing and
//! rendering them are a large part of a rejection's cost.

use std::cell::RefCell;

use axum::body::Bytes;
use axum::http::HeaderMap;
use axum::response::Response;

use super::{Answer, Problem, body};
use crate::sale::{Basket, Shortage};
use crate::service::{Evidence, Rejection};

/// A thread keeps no longer basket.
const MAX_BASKET_BYTES: usize = 1024;

thread_local! {
    static LAST_BASKET: RefCell<Option<(Vec<u8>, Basket)>> = const { RefCell::new(None) };
    static LAST_SHORTAGE: RefCell<Option<(Shortage, Problem, Bytes)>> = const { RefCell::new(None) };
}

pub(super) fn parse_basket(bytes: &[u8]) -> Answer<Basket> {
    LAST_BASKET.with_borrow_mut(|last| {
        if let Some((_, basket)) = last.as_ref().filter(|(text, _)| text == bytes) {
            return Ok(basket.clone());
        }
        let basket: Basket = body::parse(bytes)?;
        if bytes.len() <= MAX_BASKET_BYTES {
            *last = Some((bytes.to_vec(), basket.clone()));
        }
        Ok(basket)
    })
}

/// Builds the response in the memory of `spare_headers`.
pub(super) fn reject(rejection: Rejection, spare_headers: HeaderMap) -> Response {
    let Some(Evidence::Shortage(shortage)) = rejection.evidence.clone() else {
        let problem = Problem::from(rejection);
        return problem.response(problem.render(), spare_headers);
    };
    LAST_SHORTAGE.with_borrow_mut(|last| {
        last.take_if(|(last, ..)| *last != shortage);
        let (_, problem, body) = last.get_or_insert_with(|| {
            let problem = Problem::from(rejection);
            let body = problem.render();
            (shortage, problem, body)
        });
        problem.response(body.clone(), spare_headers)
    })
}
