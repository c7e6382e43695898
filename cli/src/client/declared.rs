//! A request for each [declared route](attic_node_core::api::routes), and a method for each that has a JSON reply.

#![allow(dead_code, reason = "the command line does not call every route")]

use std::collections::BTreeSet;

use attic_node_core::api::admins::*;
use attic_node_core::api::bucket::*;
use attic_node_core::api::builds::*;
use attic_node_core::api::caveats::*;
use attic_node_core::api::cluster::*;
use attic_node_core::api::diagnosis::*;
use attic_node_core::api::inspect::*;
use attic_node_core::api::own_builds::*;
use attic_node_core::api::pushers::*;
use attic_node_core::api::sharing::*;
use attic_node_core::api::tickets::*;
use attic_node_core::api::token::*;
use attic_node_core::api::*;
use attic_node_core::with_routes;
use attic_store::{CacheName, StorePath, StorePathHash};

use super::request::ApiRequest;
use super::{Client, Result};

macro_rules! define_client {
    ($($module:ident $section:literal {$(
        $(#[doc = $summary:literal])*
        $method:ident $path:literal => $name:ident($($argument:ident: $type:ty),*) $(-> $reply:ty)?
        $(, $option:ident $values:tt)*;
    )*})*) => {
        pub(super) mod request {
            use super::*;

            $($(
                pub(in crate::client) fn $name($($argument: $type),*) -> ApiRequest {
                    let request = ApiRequest::route(&routes::$name);
                    $(let request = add_argument!(request, $argument = $argument);)*
                    request
                }
            )*)*
        }

        impl Client {
            $($(define_method!($name($($argument: $type),*) $($reply)?);)*)*
        }
    };
}

macro_rules! add_argument {
    ($request:ident, body = $value:ident) => {
        $request.json(&$value)
    };
    ($request:ident, $name:ident = $value:ident) => {
        $request.parameter(stringify!($name), $value)
    };
}

macro_rules! define_method {
    ($name:ident $arguments:tt) => {};
    ($name:ident($($argument:ident: $type:ty),*) $reply:ty) => {
        pub(crate) async fn $name(&self, $($argument: $type),*) -> Result<$reply> {
            self.call(request::$name($($argument),*)).await?.json()
        }
    };
}

with_routes!(define_client);
