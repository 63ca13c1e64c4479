//! An error that cannot heal must not be answered with "retry", because each retry would keep the units reserved.

use tenure_seckill::service::Refusal;
use tokio::time::sleep;

use crate::support::retries::{PROPAGATION, eventual_order, final_answer};
use crate::support::shop::with_redis;
use crate::support::{TestDatabase, assert_sound, name, open, tea, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_order_that_a_constraint_or_trigger_rejects_gets_a_final_answer_and_frees_its_units() {
    with_redis(async |shop| {
        let node = open(shop.layers().await, 1).await;
        let trigger = match shop.database {
            TestDatabase::Postgres(_) => {
                "create function picky() returns trigger language plpgsql as $$ begin raise 'not eve'; end $$;
                 create trigger picky before insert on seckill_orders for each row when (new.buyer = 'eve')
                 execute function picky()"
            }
            TestDatabase::Mariadb(_) => {
                "create trigger picky before insert on seckill_orders for each row
                 begin if new.buyer = 'eve' then signal sqlstate '45000'; end if; end"
            }
            TestDatabase::Sqlite(_) => {
                "create trigger picky before insert on seckill_orders when new.buyer = 'eve'
                 begin select raise(abort, 'not eve'); end"
            }
        };
        shop.database.run(trigger);
        shop.database.run(match shop.database {
            TestDatabase::Sqlite(_) => {
                "alter table seckill_orders add column extra int check (buyer <> 'joe')"
            }
            _ => "alter table seckill_orders add constraint not_joe check (buyer <> 'joe')",
        });

        for buyer in ["eve", "joe"] {
            let answer = final_answer(&node, &tea(buyer)).await;
            assert!(answer.as_ref().is_err_and(|refusal| *refusal != Refusal::SoldOut), "{shop}: {answer:?}");
            // No reconciler runs, so the request itself must free the unit.
            until("the unit is free", async || node.cache_agrees(&name("s")).await == Ok(Some(true))).await;
            sleep(PROPAGATION).await;
        }
        eventual_order(&node, &tea("bob")).await;
        assert_sound(node.database(), "s", 1, 1).await;
    })
    .await;
}
