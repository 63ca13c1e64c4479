//! The server-side encryption that a URL requests for each write.

use object_store::aws::AmazonS3Builder;

use crate::base::error::Result;
use crate::base::url::parse::invalid;
use crate::engine::cas::StoreUrl;

const KMS_ALGORITHMS: [&str; 2] = ["aws:kms", "aws:kms:dsse"];

pub(super) struct Encryption {
    algorithm: String,
    kms_key_id: Option<String>,
}

impl Encryption {
    /// Returns `None` if the URL leaves encryption to the bucket's default.
    pub(super) fn of(url: &StoreUrl) -> Result<Option<Encryption>> {
        let algorithm = url.parameter("sse");
        let kms_key_id = url.parameter("sse_kms_key_id").map(str::to_owned);
        let uses_kms = algorithm.is_some_and(|algorithm| KMS_ALGORITHMS.contains(&algorithm));
        if !uses_kms && algorithm.is_some_and(|algorithm| algorithm != "AES256") {
            return Err(invalid("sse in the URL must be AES256, aws:kms or aws:kms:dsse"));
        }
        if let Some(id) = &kms_key_id {
            if !uses_kms {
                return Err(invalid("sse_kms_key_id in the URL requires sse=aws:kms or sse=aws:kms:dsse"));
            }
            // It becomes a header, and the signer panics on other characters.
            if !id.bytes().all(|byte| byte.is_ascii_graphic()) {
                return Err(invalid("sse_kms_key_id in the URL must consist of printable ASCII"));
            }
        }
        Ok(algorithm.map(|algorithm| Encryption { algorithm: algorithm.to_owned(), kms_key_id }))
    }

    pub(super) fn configure(&self, builder: AmazonS3Builder) -> object_store::Result<AmazonS3Builder> {
        // The library does not export the type of these keys.
        let builder = builder.with_config("aws_server_side_encryption".parse()?, &self.algorithm);
        Ok(match &self.kms_key_id {
            Some(id) => builder.with_config("aws_sse_kms_key_id".parse()?, id),
            None => builder,
        })
    }
}
