<?php
// The PHP scenarios; ../catalog.py describes their form. Usage: php scenarios.php PORT NAME
// The autoloaders are those of Debian's packages.

use Illuminate\Cache;
use Illuminate\Redis\RedisManager;
use malkusch\lock\exception\TimeoutException;
use malkusch\lock\mutex\PHPRedisMutex;
use Symfony\Component\Cache\Adapter\RedisAdapter;
use Symfony\Component\Lock;
use Symfony\Component\RateLimiter;
use Symfony\Component\Semaphore;

const WRONG_RESULT = 3;
define("PORT", (int) $argv[1]);
define("ADDRESS", "tcp://127.0.0.1:" . PORT);
error_reporting(E_ALL & ~E_DEPRECATED);

function works(string $name, callable $run): void
{
    global $argv;
    if ($name === $argv[2]) {
        $run();
        exit(0);
    }
}

function fails(string $name, callable $run): void
{
    works($name, $run);
}

function misleads(string $name, callable $run): void
{
    works($name, $run);
}

function expect($actual, $expected): void
{
    if ($actual !== $expected) {
        echo "expected ", json_encode($expected), ", got ", json_encode($actual), "\n";
        debug_print_backtrace(DEBUG_BACKTRACE_IGNORE_ARGS);
        exit(WRONG_RESULT);
    }
}

function expectAdmitsThree(callable $isAdmitted): void
{
    expect(array_map(fn() => $isAdmitted(), range(1, 5)), [true, true, true, false, false]);
}

function phpredis(): Redis
{
    $client = new Redis();
    $client->connect("127.0.0.1", PORT);
    return $client;
}

function predis(): Predis\Client
{
    require_once "Predis/Autoloader.php";
    Predis\Autoloader::register();
    return new Predis\Client(ADDRESS);
}

function laravelRedis(int $database): RedisManager
{
    require_once "Illuminate/Redis/autoload.php";
    require_once "Illuminate/Cache/autoload.php";
    $connection = ["host" => "127.0.0.1", "port" => PORT, "database" => $database];
    return new RedisManager(null, "phpredis", ["default" => $connection]);
}

function laravelCache(int $database): Cache\Repository
{
    $redis = laravelRedis($database);
    return new Cache\Repository(new Cache\RedisStore($redis, "cache"));
}

function expectLaravelLockExcludes(Cache\Repository $cache): void
{
    [$lock, $rival] = [$cache->lock("lock", 60), $cache->lock("lock", 60)];
    expect([$lock->get(), $rival->get(), $lock->release(), $rival->get()], [true, false, true, true]);
}

works("phpredis", function () {
    $client = phpredis();
    expect($client->multi()->set("a", "1")->incrBy("b", 2)->exec(), [true, 2]);
    expect($client->eval("return redis.call('incr', KEYS[1])", ["a"], 1), 2);

    ini_set("session.save_handler", "redis");
    ini_set("session.save_path", ADDRESS);
    ini_set("redis.session.locking_enabled", "1");
    session_id("abc");
    foreach ([1, 2, 3] as $visit) {
        session_start();
        $_SESSION["visits"] = ($_SESSION["visits"] ?? 0) + 1;
        expect($_SESSION["visits"], $visit);
        expect($client->exists("PHPREDIS_SESSION:abc_LOCK"), 1);
        session_write_close();
        expect($client->exists("PHPREDIS_SESSION:abc_LOCK"), 0);
        $_SESSION = [];
    }
});

works("Predis", function () {
    $client = predis();
    expect($client->transaction()->incr("a")->incrby("b", 2)->execute(), [1, 2]);
    expect($client->eval("return redis.call('incr', KEYS[1])", 1, "a"), 2);
    expect($client->mget("a", "b"), ["2", "2"]);
});

works("Laravel", function () {
    $cache = laravelCache(0);
    // The manual warns that flushing the cache also deletes the keys of others.
    phpredis()->set("other", "1");
    $cache->flush();
    expect(phpredis()->exists("other"), 0);

    $cache->putMany(["a" => "x", "b" => "y"], 60);
    expect($cache->many(["a", "b"]), ["a" => "x", "b" => "y"]);
    expectLaravelLockExcludes($cache);
    $limiter = new Cache\RateLimiter($cache);
    expectAdmitsThree(fn() => $limiter->attempt("user", 3, fn() => true, 60));

    $redis = laravelRedis(0)->connection();
    $funnel = fn($inside) => $redis->funnel("jobs")->limit(2)->block(0)->then($inside, fn() => "full");
    expect($funnel(fn() => $funnel(fn() => $funnel(fn() => "entered"))), "full");
    expect($funnel(fn() => $funnel(fn() => "entered")), "entered");
});

misleads("Laravel: lock on database 1", fn() => expectLaravelLockExcludes(laravelCache(1)));

misleads("Laravel: throttle", function () {
    $redis = laravelRedis(0)->connection();
    expectAdmitsThree(fn() => $redis->throttle("jobs")->allow(3)->every(60)->block(0)->then(fn() => true, fn() => false));
});

works("malkusch/lock", function () {
    require current(glob("/usr/share/php/[mM]alkusch/[lL]ock/autoload.php"));
    $enter = fn($timeout, $inside) => (new PHPRedisMutex([phpredis()], "a", $timeout))->synchronized($inside);
    $rival = function () use ($enter) {
        try {
            return $enter(1, fn() => "entered");
        } catch (TimeoutException) {
            return "excluded";
        }
    };
    expect($enter(60, $rival), "excluded");
    $enter(60, fn() => exit(0)); // Ending here leaves the lock's key.
});

works("symfony/cache", function () {
    require "Symfony/Component/Cache/autoload.php";
    $get = fn($computed) => (new RedisAdapter(phpredis()))->get("a", fn() => $computed);
    expect([$get(1), $get(2)], [1, 1]);
    (new RedisAdapter(phpredis()))->delete("a");
    expect($get(3), 3);
});

works("symfony/rate-limiter", function () {
    require "Symfony/Component/Cache/autoload.php";
    require "Symfony/Component/RateLimiter/autoload.php";
    $limiters = new RateLimiter\RateLimiterFactory(
        ["id" => "api", "policy" => "fixed_window", "limit" => 3, "interval" => "1 hour"],
        new RateLimiter\Storage\CacheStorage(new RedisAdapter(predis())),
    );
    expectAdmitsThree(fn() => $limiters->create("user")->consume()->isAccepted());
});

fails("symfony/lock", function () {
    require "Symfony/Component/Lock/autoload.php";
    $locks = new Lock\LockFactory(new Lock\Store\RedisStore(phpredis()));
    [$lock, $rival] = [$locks->createLock("a"), $locks->createLock("a")];
    expect([$lock->acquire(), $rival->acquire()], [true, false]);
    $lock->release();
    expect($rival->acquire(), true);
});

misleads("symfony/semaphore", function () {
    require "Symfony/Component/Semaphore/autoload.php";
    $semaphores = new Semaphore\SemaphoreFactory(new Semaphore\Store\RedisStore(phpredis()));
    expectAdmitsThree(fn() => $semaphores->createSemaphore("a", 3, autoRelease: false)->acquire());
});

throw new InvalidArgumentException("unknown scenario $argv[2]");
