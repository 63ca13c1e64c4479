//! Macros that define the methods which the wrappers of an engine merely forward.

/// Defines a method of an `#[async_trait]` from an expression for its future. That attribute cannot look into the
/// macros of an `impl` block, so this has the signature that it would generate.
#[macro_export]
macro_rules! async_method {
    ($name:ident<$($lifetime:lifetime),*>(&$self:ident $(, $argument:ident: $type:ty)*) -> $output:ty $future:block) => {
        fn $name<'this, $($lifetime,)* 'future>(
            &'this $self,
            $($argument: $type),*
        ) -> futures_util::future::BoxFuture<'future, $output>
        where
            'this: 'future,
            $($lifetime: 'future,)*
            Self: 'future,
        $future
    };
}

/// Forwards the named methods of an [`Engine`](tenure::engine::Engine) to its field `inner`.
#[macro_export]
macro_rules! forward_to_inner {
    ($($method:ident),+) => { $($crate::forward_to_inner!(@named $method);)+ };

    (@named guarantees) => { $crate::forward_to_inner!(@fn guarantees() -> tenure::Guarantees); };
    (@named may_lack_clock) => { $crate::forward_to_inner!(@fn may_lack_clock() -> bool); };
    (@named takeover_delay) => { $crate::forward_to_inner!(@fn takeover_delay() -> Option<std::time::Duration>); };
    (@named renewal_group) => { $crate::forward_to_inner!(@fn renewal_group(entry: &tenure::engine::LockEntry) -> u64); };
    (@named records_complete_since) => {
        $crate::forward_to_inner!(@fn records_complete_since(key: &tenure::Key) -> Option<std::time::Duration>);
    };
    (@named subscribe) => { $crate::forward_to_inner!(@fn subscribe(listener: tenure::engine::EventListener) -> ()); };
    (@named write_record) => {
        $crate::forward_to_inner!(
            @async write_record<'a, 'b>(entry: &'a tenure::engine::LockEntry, record: &'b tenure::engine::Record) -> ()
        );
    };
    (@named inspect) => { $crate::forward_to_inner!(@async inspect<'a>(key: &'a tenure::Key) -> tenure::engine::View); };
    (@named inspect_holders) => {
        $crate::forward_to_inner!(@async inspect_holders<'a>(key: &'a tenure::Key) -> tenure::engine::View);
    };
    (@named time) => { $crate::forward_to_inner!(@async time<'a>(key: &'a tenure::Key) -> std::time::Duration); };
    (@named list) => {
        $crate::forward_to_inner!(
            @async list<'a>(prefix: &'a str, after: Option<tenure::engine::Cursor>) -> tenure::engine::Page
        );
    };
    (@named list_records) => {
        $crate::forward_to_inner!(
            @async list_records<'a>(prefix: &'a str, after: Option<tenure::engine::Cursor>)
                -> tenure::engine::RecordPage
        );
    };
    (@named prune) => {
        $crate::forward_to_inner!(
            @async prune<>(idle: std::time::Duration, after: Option<tenure::engine::Cursor>)
                -> tenure::engine::PrunePage
        );
    };
    (@named rate_limit) => {
        $crate::forward_to_inner!(
            @async rate_limit<'a>(request: &'a tenure::engine::RateRequest) -> Vec<tenure::engine::RateReply>
        );
    };

    (@fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty) => {
        fn $name(&self, $($argument: $type),*) -> $output {
            self.inner.$name($($argument),*)
        }
    };
    (@async $name:ident<$($lifetime:lifetime),*>($($argument:ident: $type:ty),*) -> $output:ty) => {
        $crate::async_method!($name<$($lifetime),*>(&self $(, $argument: $type)*) -> tenure::Result<$output> {
            self.inner.$name($($argument),*)
        });
    };
}
