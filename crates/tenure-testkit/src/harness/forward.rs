//! Macros that define the methods which several harnesses merely forward.

/// Defines the methods of a [`Harness`](crate::harness::Harness) that need only its `url` and its `server`.
macro_rules! forward_to_url_and_log {
    () => {
        tenure_lab::async_method!(tenure<>(&self) -> tenure::Tenure {
            Box::pin(async move { $crate::harness::connect_client(&self.url()).await })
        });

        fn client_url(&self) -> Option<String> {
            Some(self.url())
        }

        fn log(&self) -> String {
            self.server().log()
        }
    };
}

/// Defines the methods of [`Faults`](crate::harness::Faults) that need only its field `proxy` and its `server`.
macro_rules! forward_to_proxy_and_server {
    () => {
        fn line(&self) -> &tenure_lab::proxy::Proxy {
            &self.proxy
        }

        tenure_lab::async_method!(pause<>(&self) -> () {
            Box::pin(async move { self.server().pause().expect("the server runs") })
        });

        tenure_lab::async_method!(resume<>(&self) -> () {
            Box::pin(async move { self.server().resume().expect("the server runs") })
        });
    };
}
