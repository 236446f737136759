package main

import (
	"context"
	"flag"
	"math/rand"
	"strconv"

	"go.etcd.io/etcd/clientv3"
)

var transaction = flag.Bool("transaction", false, "etcd only: each put or rmw changes two keys in one Txn; rmw transfers an amount")

const amountMax = 100

// transfers says whether the keys are accounts, which start at 0 and must keep that total.
func transfers() bool { return *transaction && *operation == "rmw" }

func (this *load) transact(ctx context.Context, on etcd, random *rand.Rand) error {
	source, target := this.draw.existing(random), this.draw.existing(random)
	for source == target {
		target = this.draw.existing(random)
	}
	if transfers() {
		return on.transfer(ctx, source, target, 1+random.Intn(amountMax))
	}
	_, err := on.client.Txn(ctx).Then(clientv3.OpPut(source, this.value), clientv3.OpPut(target, this.value)).Commit()
	return err
}

// transfer needs two requests, like paxoskv's transact. A failed Txn returns the new balances, so a retry needs one.
func (this etcd) transfer(ctx context.Context, source, target string, amount int) error {
	reads := []clientv3.Op{clientv3.OpGet(source), clientv3.OpGet(target)}
	answer, err := this.client.Txn(ctx).Then(reads...).Commit()
	for err == nil {
		var unchanged []clientv3.Cmp
		var writes []clientv3.Op
		for index, change := range []int{-amount, amount} {
			account := answer.Responses[index].GetResponseRange().Kvs[0]
			balance, err := strconv.Atoi(string(account.Value))
			if err != nil {
				return err
			}
			name := string(account.Key)
			unchanged = append(unchanged, clientv3.Compare(clientv3.ModRevision(name), "=", account.ModRevision))
			writes = append(writes, clientv3.OpPut(name, strconv.Itoa(balance+change)))
		}
		answer, err = this.client.Txn(ctx).If(unchanged...).Then(writes...).Else(reads...).Commit()
		if err == nil && answer.Succeeded {
			break
		}
	}
	return err
}

// total returns the key "total" of `paxoskv bench --json`.
func (this etcd) total() map[string]interface{} {
	ctx, cancel := context.WithTimeout(context.Background(), seconds(30))
	defer cancel()
	found, err := this.client.Get(ctx, *prefix, clientv3.WithPrefix())
	sum := 0
	for index := 0; err == nil && index < len(found.Kvs); index++ {
		var balance int
		balance, err = strconv.Atoi(string(found.Kvs[index].Value))
		sum += balance
	}
	if err != nil {
		return map[string]interface{}{"final": nil, "correct": nil, "error": err.Error()}
	}
	return map[string]interface{}{"final": sum, "correct": sum == 0}
}
