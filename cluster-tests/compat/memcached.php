<?php
// PHP's memcached extension, in the text and the binary protocol. Arguments: the addresses of several nodes.

function check(bool $holds, Memcached $client): void
{
    if (!$holds) {
        throw new Exception($client->getResultMessage());
    }
}

foreach ([false, true] as $binary) {
    $client = new Memcached();
    $client->setOption(Memcached::OPT_BINARY_PROTOCOL, $binary);
    $client->addServers(array_map(fn ($address) => explode(':', $address), array_slice($argv, 1)));
    $items = ['php:array' => ['a' => 1.5], 'php:int' => 7, 'php:long' => str_repeat('compressed ', 1000)];
    check($client->setMulti($items, 60), $client);
    check($client->getMulti([...array_keys($items), 'php:none']) == $items, $client);
    check(!$client->add('php:int', 1) && $client->increment('php:int', 3) === 10, $client);
    $token = $client->get('php:array', null, Memcached::GET_EXTENDED)['cas'];
    check($client->cas($token, 'php:array', true) && !$client->cas($token, 'php:array', false), $client);
    check($client->get('php:array') === true && $client->touch('php:array', 100), $client);
    check($client->delete('php:array') && $client->get('php:array') === false, $client);
    check(count($client->getStats()) === $argc - 1 && count($client->getVersion()) === $argc - 1, $client);
}
echo "OK\n";
